// Touch, mouse and keyboard always work. One other input can be active at the same time.
import * as board from './board.js'
import {follow} from './camera.js'
import {endRescue, noteRescue} from './rescue.js'
import {back, isCareful, loading} from './screens.js'
import {settings, usesCamera} from './settings.js'

const arrows = {ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1]}
let stop = () => {}

// A rescue ends by itself after each of at most 14 tiles was lit twice, since a head cannot end it.
const rescueTurns = 28

// listen starts the input in the settings, and stops the last one.
export function listen() {
  stop()
  endRescue()
  if (usesCamera()) stop = follow()
  else if (settings.input === 'hands') stop = () => {}
  else {
    const scanning = scan({anywhere: settings.input === 'switch'})
    stop = () => scanning.abort()
  }
}

const isShortcut = e => e.ctrlKey || e.altKey || e.metaKey

// A switch sends a letter, a digit, Space, Enter or the main button. Some send F7 or F8, and pedals send the keys that
// turn a page. The browser and the system keep all other keys and buttons, such as F5 or the volume, since whoever uses
// those does not mean the lit tile.
const isSwitchKey = e => /^([\p{L}\p{N} ]|Enter|F[78]|Page(Up|Down))$/u.test(e.key) && !isShortcut(e)
const isSwitchButton = e => e.button === 0 && !isShortcut(e)

// clicksFocus says whether a key makes the browser click on the tile that has the focus.
const clicksFocus = e => ['Enter', ' '].includes(e.key)

const isOnMiddle = e => !!e.target.closest('#middle, #camera') && !e.target.closest('a')

// startRescue lights up the tiles in turn. It drops the selection first, or else two stray keys could say yes.
function startRescue() {
  board.deselect()
  noteRescue(scan({turns: rescueTurns}))
}

// Somebody with only one switch may have chosen an input that they cannot use. So a switch's key that would do nothing
// starts a rescue, and so does a click on the middle. Whoever uses an arrow or Tab, or points elsewhere, does not need that.
addEventListener('keydown', e => {
  if (isShortcut(e)) return
  if (arrows[e.key] || e.key === 'Tab') endRescue()
  if (arrows[e.key]) { board.move(...arrows[e.key]); e.preventDefault() }
  if (e.key === 'Escape') back()
  const pressesTile = clicksFocus(e) && board.hasSelection()
  if (isSwitchKey(e) && !pressesTile && !e.repeat) startRescue()
})
let isClickFree = false // no scan has taken this click's pointerdown for a press
addEventListener('pointerdown', () => {
  endRescue()
  isClickFree = true
})
addEventListener('click', e => {
  const isSingle = e.detail < 2 // after a click on a tile, the next screen's middle may lie there
  if (isClickFree && isSingle && isSwitchButton(e) && isOnMiddle(e)) startRescue()
  isClickFree = false
})

// scan lights up the tiles in turn. A switch's key presses the lit tile. So does a click on the middle, or anywhere if
// that is set. A long press counts only once. The scan ends after so many turns without a press, or by the
// AbortController that it returns. Its light then goes out, since the user has not chosen the tile that was lit last.
//
// At a question, a press that was not meant must find No. So No is lit for the first two turns, and again around the
// turn in which the last press came, where a steady rhythm puts the next one. For example, if Drain was pressed in the
// sixth turn, Yes is lit in the third and the eighth. If a stray key or click begins the scan at a question, only No
// is lit.
function scan({anywhere, turns = Infinity}) {
  const end = new AbortController(), options = {capture: true, signal: end.signal}
  let last = 0, idle = 0, timer
  let pace = 0 // the turn in which the last tile was pressed
  let isStray = isCareful || loading // the scan may have begun at a question, and has pressed no tile yet
  const mayLightYes = () => !isStray && board.hasSelection() && idle > 2 && Math.abs(idle - pace) > 1
  const turn = () => {
    if (idle++ === turns) return end.abort()
    if (isCareful && !mayLightYes()) board.last()
    else board.next()
    timer = setTimeout(turn, settings.scan)
  }
  const press = e => {
    e.preventDefault()
    e.stopPropagation()
    if (e.repeat || e.timeStamp - last < 300) return
    last = e.timeStamp
    if (board.hasSelection()) {
      pace = idle
      isStray = false
    }
    idle = 0
    clearTimeout(timer)
    timer = setTimeout(turn, settings.scan)
    board.press()
  }
  addEventListener('keydown', e => isSwitchKey(e) && press(e), options)
  for (const type of ['keypress', 'keyup']) addEventListener(type, e => clicksFocus(e) && e.preventDefault(), options)
  const counts = e => anywhere || isOnMiddle(e)
  addEventListener('pointerdown', e => isSwitchButton(e) && counts(e) && press(e), options)
  addEventListener('click', e => counts(e) && e.isTrusted && (e.preventDefault(), e.stopPropagation()), options)
  timer = setTimeout(turn, settings.scan)
  end.signal.onabort = () => {
    clearTimeout(timer)
    board.deselect()
  }
  return end
}
