// Touch, mouse and keyboard always work. One other input can be active at the same time.
import * as board from './board.js'
import {follow} from './camera.js'
import {back} from './screens.js'
import {settings} from './settings.js'

const arrows = {ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1]}
let stop = () => {}

// listen starts the input in the settings, and stops the last one.
export function listen() {
  stop()
  stop = {hands: () => () => {}, switch: () => scan(true), steps: follow, pointer: follow}[settings.input]?.() ?? scan(false)
}

addEventListener('keydown', e => {
  if (arrows[e.key]) { board.move(...arrows[e.key]); e.preventDefault() }
  if (e.key === 'Escape') back()
})

// scan lights up the tiles in turn. Any key presses the lit tile, and if clicks is set so does a click
// anywhere. A long press counts only once.
function scan(clicks) {
  const end = new AbortController(), options = {capture: true, signal: end.signal}
  let last = 0, timer
  const turn = () => { board.next(); timer = setTimeout(turn, settings.scan) }
  const press = e => {
    e.preventDefault()
    e.stopPropagation()
    if (e.repeat || e.timeStamp - last < 300) return
    last = e.timeStamp
    clearTimeout(timer)
    timer = setTimeout(turn, settings.scan)
    board.press()
  }
  const plain = e => !arrows[e.key] && !['Escape', 'Tab', 'Shift', 'Control', 'Alt', 'Meta'].includes(e.key) && !e.ctrlKey && !e.altKey && !e.metaKey
  addEventListener('keydown', e => plain(e) && press(e), options)
  addEventListener('keyup', e => plain(e) && e.preventDefault(), options)
  if (clicks) {
    addEventListener('pointerdown', press, options)
    addEventListener('click', e => e.isTrusted && (e.preventDefault(), e.stopPropagation()), options)
  }
  timer = setTimeout(turn, settings.scan)
  return () => { clearTimeout(timer); end.abort() }
}
