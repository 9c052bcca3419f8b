package browser

import (
	"bytes"
	"fmt"
	"image"
	"image/jpeg"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

const (
	fps           = 30
	width, height = 320, 240
)

// A video shows a head with given movements to a camera.
type video struct {
	from    float64 // when it begins; with 0 the console has not seen the user yet
	seconds float64 // when it ends
	across  float64 // how far the head moves to each side, in pixels of 320 x 240
	down    float64
	aim     func(t float64) (u, v float64) // where it points to at a time: 0 to 1 from the top left, as the person sees it
	hand    [2]float64                     // from when to when a hand is before the face
	rough   bool                           // the head rolls, comes nearer and goes away, and the picture is noisier
	seed    uint64
}

// strip returns several pictures of the video in one image, one below the other.
func (f *video) strip(first, count, step int) []byte {
	strip := image.NewGray(image.Rect(0, 0, width, count*height))
	for i := range count {
		copy(strip.Pix[i*width*height:], f.frame(first+i*step).Pix)
	}
	var b bytes.Buffer
	if err := jpeg.Encode(&b, strip, &jpeg.Options{Quality: 85}); err != nil {
		panic(err) // it is one of the program's own
	}
	return b.Bytes()
}

// write writes a file that a browser can use as its camera. It repeats.
func (f *video) write(t *testing.T, path string) {
	t.Helper()
	var all []byte
	for n := range int(f.seconds * fps) {
		all = append(all, f.strip(n, 1, 1)...)
	}
	require.NoError(t, os.WriteFile(path, all, 0o644))
}

// features of a face, dark on light: position from its middle, size, brightness.
var features = [][5]float64{
	{-24, -18, 11, 5, -110}, {24, -18, 11, 5, -110}, // eyes
	{-24, -32, 15, 3, -80}, {24, -32, 15, 3, -80}, // brows
	{-6, 20, 4, 2.6, -110}, {6, 20, 4, 2.6, -110}, // nostrils
	{0, 44, 20, 5, -60}, // mouth
}

func soft(d float64) float64 { return 1 / (1 + math.Exp(3*d)) }

// skin returns the brightness of the head at a distance from its middle, and how much of the pixel it covers.
func skin(x, y float64) (light, opaque float64) {
	r := math.Hypot(x/62, y/84)
	if r > 1.1 {
		return 0, 0
	}
	light = 175 - 30*r*r + 8*math.Sin(x/5)*math.Sin(y/7)
	for _, f := range features {
		if d := (math.Hypot((x-f[0])/f[2], (y-f[1])/f[3]) - 1) * min(f[2], f[3]); d < 4 {
			light += f[4] * soft(d)
		}
	}
	return light, soft((r - 1) * 60)
}

// The parts that all videos share are drawn only once: the head, at several subpixel offsets.
const (
	fine       = 16
	headWidth  = 2 * 70 * fine
	headHeight = 2 * 94 * fine
)

type shade struct{ light, opaque float32 }

var scenery = sync.OnceValue(func() (s struct {
	head              []shade
	room, hand, noise []float32
}) {
	for y := range headHeight {
		for x := range headWidth {
			light, opaque := skin(float64(x-headWidth/2)/fine, float64(y-headHeight/2)/fine)
			s.head = append(s.head, shade{float32(light), float32(opaque)})
		}
	}
	for y := range height {
		for x := range width {
			s.room = append(s.room, float32(60+25*math.Sin(float64(x)/9)*math.Cos(float64(y)/13)))
			s.hand = append(s.hand, float32(150+20*math.Sin(float64(x+y)/6)))
		}
	}
	rng := rand.New(rand.NewPCG(1, 2))
	for range 4 * width * height {
		s.noise = append(s.noise, float32(rng.NormFloat64()))
	}
	return s
})

func (f *video) frame(n int) *image.Gray {
	t, rng := float64(n)/fps, rand.New(rand.NewPCG(f.seed, uint64(n)))
	u, v := f.aim(t)
	dx, dy := -f.across*(2*u-1), f.down*(2*v-1) // the picture is not mirrored
	loud, cos, sin := float32(4), 1.0, 0.0
	if f.rough {
		phase := float64(f.seed)
		zoom, roll := 1+.1*math.Sin(t/3+phase), .1*math.Sin(t/2.3+2*phase)
		loud, cos, sin = 8, math.Cos(roll)/zoom, math.Sin(roll)/zoom
	}
	light := float32(1 + .08*math.Sin(float64(n)/40))
	hidden := t > f.hand[0] && t < f.hand[1]
	scene := scenery()
	noise := scene.noise[rng.IntN(len(scene.noise)-width*height):]
	m := image.NewGray(image.Rect(0, 0, width, height))
	for y := range height {
		for x := range width {
			i := y*width + x
			g := scene.room[i] // which does not move
			fx, fy := float64(x)-width/2-dx, float64(y)-height/2-dy
			hx, hy := int((fx*cos+fy*sin)*fine)+headWidth/2, int((fy*cos-fx*sin)*fine)+headHeight/2
			if hx >= 0 && hx < headWidth && hy >= 0 && hy < headHeight {
				s := scene.head[hy*headWidth+hx]
				g += (s.light - g) * s.opaque
			}
			if hidden && x > 90 && x < 240 && y > 70 {
				g = scene.hand[i]
			}
			m.Pix[i] = uint8(max(0, min(255, g*light+loud*noise[i])))
		}
	}
	return m
}

// play shows a video to the console. Each picture comes as soon as the last one has been processed, so the result does
// not depend on the machine's speed. It shows only a third of the pictures, like a camera in a dark room.
const play = `async (first, frames) => {
	const [{createFrameHandler}, console] = await Promise.all([import('/console/camera.js'), import('/console/screens.js')])
	if (first === 0) window.look = createFrameHandler()
	const canvas = new OffscreenCanvas(320, 240).getContext('2d', {willReadFrequently: true})
	const step = 3, count = 15
	const strip = async n => createImageBitmap(await (await fetch('/video/?first=' + n + '&count=' + Math.min(count, Math.ceil((frames - n) / step)) + '&step=' + step)).blob())
	const seen = {Presses: [], Work: []}
	let at = 0, now, next = strip(first)
	const notePress = e => {
		const r = e.target.getBoundingClientRect()
		seen.Presses.push({At: at, Name: e.target.querySelector('span').textContent, U: (r.left + r.right) / 2 / innerWidth, V: (r.top + r.bottom) / 2 / innerHeight})
	}
	addEventListener('click', notePress, true)
	for (let n = first; n < frames; n += step) {
		const i = (n - first) / step % count
		if (i === 0) {
			now = await next
			if (n + count * step < frames) next = strip(n + count * step)
		}
		at = n / 30
		const begin = performance.now()
		canvas.drawImage(now, 0, -240 * i)
		look(canvas.getImageData(0, 0, 320, 240).data, 1000 * at)
		seen.Work.push(performance.now() - begin)
		while (console.loading) await new Promise(done => setTimeout(done, 2))
	}
	removeEventListener('click', notePress, true)
	return seen
}`

// playResult is the result of a video.
type playResult struct {
	Presses []press
	Work    []float64 // for a picture, in ms
}

type press struct {
	At   float64 // seconds of the video
	Name string
	U, V float64 // the middle of the tile, 0 to 1
}

// play returns the tiles that are pressed during a video, and logs the processing time of a picture: at most 15 ms on
// an idle machine.
func (t *tab) play(f *video) []press {
	t.Helper()
	t.setVideo(f)
	s := value[playResult](t, fmt.Sprintf("(%s)(%d, %d)", play, int(f.from*fps), int(f.seconds*fps)))
	slices.Sort(s.Work)
	if f.from == 0 {
		t.Logf("work for a picture: median %.1f ms, 95 %% within %.1f ms", s.Work[len(s.Work)/2], s.Work[len(s.Work)*95/100])
	}
	for _, p := range s.Presses {
		t.Logf("%.1f s: %s at %.2f, %.2f", p.At, p.Name, p.U, p.V)
	}
	return s.Presses
}
