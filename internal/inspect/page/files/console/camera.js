// The camera follows a point on the face. Its pictures never leave the browser.
import * as board from './board.js'
import {Pointer, Steps} from './head.js'
import {isRescuing} from './rescue.js'
import {key} from '../api.js'
import {make} from '../dom.js'
import {settings, usesCamera} from './settings.js'
import {Tracker} from './tracker.js'

const place = document.querySelector('#camera'), video = place.querySelector('video'), point = place.querySelector('#point')
const dot = document.querySelector('#dot'), status = place.querySelector('p'), hint = place.querySelector('small')
const width = 320, height = 240

// The picture is in the middle, where the user looks at rest. A small window has no room there, and has it below the board.
const smallWindow = matchMedia('(width < 800px) or (height < 500px)')
const movePicture = () => document.querySelector(smallWindow.matches ? 'body' : '#middle').append(place)
smallWindow.onchange = movePicture
movePicture()

// The range of the point's positions, and whether the camera has tracked it since its start, or has failed.
export const seen = {lost: false, x: [], y: [], hasTracked: false, hasFailed: false}

// isWatching says whether a head may press tiles. That includes a camera that has yet to start.
export const isWatching = () => usesCamera() && !seen.hasFailed

export const isHeadInCharge = () => isWatching() && !isRescuing()

// isByHead says whether a head has made a click on a tile. The browser trusts only those of a finger, a mouse or a key.
export const isByHead = click => isHeadInCharge() && !click.isTrusted

// measure starts to measure how far the head moves. It returns a function that returns the result,
// in pixels to each side.
export function measure() {
  seen.x = [Infinity, -Infinity]
  seen.y = [Infinity, -Infinity]
  return () => Math.min(seen.x[1] - seen.x[0], seen.y[1] - seen.y[0]) / 2
}

const say = text => { if (status.textContent !== text) status.textContent = text }

// follow starts the camera, and returns a function that stops it.
export function follow() {
  let stream, ended = false
  measure()
  seen.hasTracked = seen.hasFailed = place.hidden = false
  video.parentNode.hidden = true
  hint.textContent = 'The picture stays in this browser.'
  start().catch(fail)
  return () => {
    place.hidden = true
    end()
  }

  function end() {
    ended = dot.hidden = video.parentNode.hidden = true
    stream?.getTracks().forEach(track => track.stop())
  }

  function fail(error) {
    if (ended) return
    end()
    seen.hasFailed = true
    if (stream) board.deselect() // or else Space would press the tile where the head was last
    status.replaceChildren(...explainError(error))
    hint.textContent = 'Press Space or click here to go on without it.'
  }

  async function start() {
    if (!navigator.mediaDevices) throw Error('insecure')
    stream = await navigator.mediaDevices.getUserMedia({video: {width, height, frameRate: 30}})
    if (ended) return stream.getTracks().forEach(track => track.stop())
    stream.oninactive = stream.getTracks()[0].onended = () => fail(Error('ended'))
    video.srcObject = stream
    video.parentNode.hidden = false
    await video.play()
    const context = new OffscreenCanvas(width, height).getContext('2d', {willReadFrequently: true})
    const look = createFrameHandler(), frame = now => {
      if (ended) return
      context.drawImage(video, 0, 0, width, height)
      look(context.getImageData(0, 0, width, height).data, now)
      video.requestVideoFrameCallback(frame)
    }
    video.requestVideoFrameCallback(frame)
  }
}

// explainError returns what to do if the camera does not work.
function explainError(error) {
  if (error.message === 'ended') return ['The camera has stopped. Check it and load the page again.']
  if (error.message === 'insecure') {
    const here = `http://localhost:6090/console/?input=${settings.input}`
    return ['Browsers allow the camera only for pages from the same computer. Run ',
      make('code', {}, `ssh -L 6090:${location.hostname}:${location.port || 80} ${location.hostname.replace(/[[\]]/g, '')}`),
      ' and open ', make('a', {href: here + (key() ? '#key=' + key() : '')}, here), '.']
  }
  return [{NotFoundError: 'No camera is connected. Connect one and load the page again.', NotAllowedError: 'The browser may not use the camera. Allow it next to the address bar and load the page again.'}[error.name]
    ?? `The camera does not work: ${error.message}. Does another program use it?`]
}

// createFrameHandler returns a function that processes each picture, from its pixels and its time in ms.
export function createFrameHandler(tracker = new Tracker(width, height)) {
  const window_ = {...board, at: (u, v) => board.at(u * (innerWidth - 1), v * (innerHeight - 1))}
  let pointer, steps, last = 0, screen, lostSince
  const begin = () => {
    tracker.pick()
    pointer = new Pointer(window_, settings.range)
    steps = new Steps(window_, settings.range)
  }
  return (pixels, now) => {
    const dt = Math.min(.2, (now - last) / 1000)
    last = now
    tracker.load(pixels)
    if (!pointer) return begin() // The point would match the picture that it is from, even if that is noise.
    seen.lost = !tracker.follow()
    seen.hasTracked ||= !seen.lost
    if (seen.lost) {
      lostSince ??= now
      pointer.pause()
      steps.pause()
      if (now - lostSince > 5000) { begin(); lostSince = undefined } // maybe somebody else sits there now
      return say('Where are you?')
    }
    lostSince = undefined
    if (screen !== board.shown) {
      screen = board.shown
      pointer.pause()
      steps.dwell.lost()
    }
    const x = width - tracker.x, y = tracker.y // as in a mirror
    seen.x = [Math.min(seen.x[0], x), Math.max(seen.x[1], x)]
    seen.y = [Math.min(seen.y[0], y), Math.max(seen.y[1], y)]
    point.style.translate = `${x / width * video.clientWidth}px ${y / height * video.clientHeight}px`
    if (isRescuing()) { // the head must not take the lit tile away
      dot.hidden = true
      pointer.pause()
      steps.pause()
      return say('Tiles light up in turn')
    }
    if (settings.input === 'steps') {
      dot.hidden = true
      steps.move(x, y, now, dt, settings.hold)
      return say('Lean to a tile, then stay')
    }
    const ready = pointer.move(x, y, now, dt, settings.dwell)
    dot.hidden = !ready
    dot.style.translate = `${pointer.u * innerWidth}px ${pointer.v * innerHeight}px`
    say(ready ? 'Stay on a tile to press it' : 'Look to all four sides')
  }
}
