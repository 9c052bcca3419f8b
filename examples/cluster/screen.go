package main

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

// A screen redraws the live table in place on a terminal. Elsewhere it prints an occasional
// line of progress.
type screen struct {
	w        io.Writer
	terminal bool
	lines    int
	last     time.Time
}

func newScreen(f *os.File) *screen {
	info, err := f.Stat()
	return &screen{w: f, terminal: err == nil && info.Mode()&os.ModeCharDevice != 0}
}

// progressEvery is the interval of these lines.
const progressEvery = 2 * time.Second

func (s *screen) draw(what string, hosts []hostResult, done, total int, now time.Time) {
	if !s.terminal {
		if now.Sub(s.last) >= progressEvery {
			s.last = now
			fmt.Fprintf(s.w, "%s: %d of %d requests\n", what, done, total)
		}
		return
	}
	var b strings.Builder
	if s.lines > 0 {
		fmt.Fprintf(&b, "\x1b[%dA", s.lines)
	}
	fmt.Fprintf(&b, "%s\x1b[K\n", titles)
	for i := range hosts {
		fmt.Fprintf(&b, "%s\x1b[K\n", hosts[i].row())
	}
	fmt.Fprintf(&b, "%s: %d of %d requests\x1b[K\n", what, done, total)
	s.lines = len(hosts) + 2
	io.WriteString(s.w, b.String())
}

// clear removes the live table, so that the summary takes its place.
func (s *screen) clear() {
	if s.terminal && s.lines > 0 {
		fmt.Fprintf(s.w, "\x1b[%dA\x1b[J", s.lines)
		s.lines = 0
	}
}

// label returns the name of a run.
func label(policy string) string {
	if policy == "stay" {
		return "without carom"
	}
	return "with carom (" + policy + ")"
}

// A barRow is a value of two runs, drawn as bars.
type barRow struct {
	name   string
	values [2]float64
	group  int // lines of a group have the same scale
}

// compare draws two runs side by side.
func (s *screen) compare(a, b *result) {
	var lines []barRow
	for i, h := range a.Hosts {
		lines = append(lines, barRow{h.Name + " served", [2]float64{float64(h.Served), float64(b.Hosts[i].Served)}, 0})
	}
	lines = append(lines,
		barRow{"requests/s", [2]float64{a.PerSecond, b.PerSecond}, 1},
		barRow{"median, ms", [2]float64{a.LatencyMS.P50, b.LatencyMS.P50}, 2},
		barRow{"99th percentile, ms", [2]float64{a.LatencyMS.P99, b.LatencyMS.P99}, 2},
	)
	busiest := slices.MaxFunc(a.Hosts, func(x, y hostResult) int { return cmp.Compare(x.Dialled, y.Dialled) })
	fmt.Fprintf(s.w, "\n%.0f %% of the clients dialled %s.\n", 100*float64(busiest.Dialled)/float64(a.Requests), busiest.Name)
	fmt.Fprintf(s.w, "\n%-*s  %-*s  %s\n", nameWidth, "", barWidth+numberWidth, label(a.Policy), label(b.Policy))
	for i, l := range lines {
		if i > 0 && l.group != lines[i-1].group {
			fmt.Fprintln(s.w)
		}
		most := 0.0
		for _, o := range lines {
			if o.group == l.group {
				most = max(most, o.values[0], o.values[1])
			}
		}
		fmt.Fprintf(s.w, "%-*s  %s  %s\n", nameWidth, l.name, s.bar(l.values[0], most, amber), strings.TrimRight(s.bar(l.values[1], most, green), " "))
	}
	for _, r := range []*result{a, b} {
		if r.Failed > 0 || r.WrongSource > 0 {
			fmt.Fprintf(s.w, "\n%s: %d of %d requests failed, %d replies came from a wrong address\n", label(r.Policy), r.Failed, r.Requests, r.WrongSource)
			r.printFailure(s.w)
		}
	}
	fmt.Fprint(s.w, nextSteps)
}

// nextSteps suggests further commands.
const nextSteps = `
Next, try -page (watch the cluster in a browser), -entry one (all clients dial h1),
-policy rr (another policy), or -help (all flags).
`

const (
	nameWidth   = 19
	barWidth    = 22
	numberWidth = 6
)

// The colours of bars on a terminal.
const amber, green = 33, 32

// bar draws a value as a share of the maximum, followed by the number.
func (s *screen) bar(value, most float64, colour int) string {
	eighths := int(math.Round(8 * barWidth * value / max(most, 1e-9)))
	bar := strings.Repeat("█", eighths/8)
	if eighths%8 > 0 {
		bar += string(rune('█' + 8 - eighths%8)) // U+2588 is full, U+258F an eighth
	}
	rest := fmt.Sprintf(" %-*.0f", barWidth+numberWidth-1-utf8.RuneCountInString(bar), value)
	if s.terminal {
		return fmt.Sprintf("\x1b[%dm%s\x1b[0m%s", colour, bar, rest)
	}
	return bar + rest
}
