// The screens for settings, with the same tiles as everything else.
import {plural} from '../words.js'
import {isByHead, isHeadInCharge, seen} from './camera.js'
import {again, home, open, replace} from './screens.js'
import {listen} from './inputs.js'
import {practise} from './practice.js'
import {confirmation} from './sequence.js'
import {isCamera, resetSettings, saveSettings, settings, usesCamera} from './settings.js'
import {tasks} from './tasks.js'

const inputs = {
  hands: {name: 'Hands', note: 'Touch, mouse or keyboard'},
  switch: {name: 'One switch', note: 'Tiles light up in turn'},
  steps: {name: 'Camera, by steps', note: 'Lean to a tile, stay to press'},
  pointer: {name: 'Camera, by pointer', note: 'Look to a tile, stay to press'},
}

const choices = () => Object.entries(inputs).map(([input, {name, note}]) => ({name, note, press: click => choose(input, click)}))

// choose changes the input, and lets the user try it. It asks before it switches a working camera off, since the
// user may have no other way to switch it on again.
function choose(input, click) {
  const change = () => {
    saveSettings({input})
    listen()
  }
  const mayBeByChance = seen.hasTracked ? isHeadInCharge() : isByHead(click) // also a touch, once the camera has tracked a point
  if (mayBeByChance && !isCamera(input)) {
    const yes = {name: 'Yes, switch off', press() { change(); replace(practise) }}
    return open(() => confirmation('Switch the camera off?', 'Your head will no longer press tiles.', yes))
  }
  change()
  open(practise)
}

function startOver() {
  const forget = () => {
    resetSettings()
    listen()
    open(home)
  }
  return confirmation('Forget your settings?', usesCamera() ? 'That switches the camera off.' : '', {name: 'Yes, forget', press: forget})
}

// welcome is the first screen for new users. Its tiles light up in turn, so one key is enough.
export const welcome = () => ({title: 'How do you want to work?', text: 'Press Space, Enter or a letter when your choice is lit', items: choices()})

const seconds = ms => (ms / 1000).toFixed(1) + ' s'
const speeds = {switch: ['scan', 'Each tile is lit for'], pointer: ['dwell', 'To press, stay for'], steps: ['hold', 'To press, stay for']}

export function screen() {
  const speed = speeds[settings.input]
  return {title: 'My way', items: [
    {name: 'Input', note: inputs[settings.input]?.name, press: () => open(() => ({title: 'How do you want to work?', items: choices()}))},
    ...speed ? [{name: 'Speed', note: seconds(settings[speed[0]]), press: () => open(() => amount(...speed, seconds, 1.2, 'Faster', 'Slower'))}] : [],
    ...usesCamera() ? [{name: 'Movement', note: 'How far you lean', press: () => open(changeMovement)}] : [],
    {name: 'Tiles', note: settings.size, press: () => open(() => ({title: 'How large?', text: settings.size, items: ['large', 'medium', 'small'].map(size => ({name: size, press() { saveSettings({size}); again() }}))}))},
    {name: 'Tasks', note: 'Which, in what order', press: () => open(arrange)},
    {name: 'Try it', note: 'Half a minute', press: () => open(practise)},
    {name: 'Start over', note: 'Forget all this', press: () => open(startOver)},
  ]}
}

// changeMovement asks first, since a user who cannot make a larger movement could not press the tile that sets it back.
function changeMovement() {
  const movement = () => amount('range', 'Your head moves by', v => plural(Math.round(v), 'pixel'), 1.25, 'Smaller', 'Larger')
  return confirmation('Change the movement?', 'If it is too large, you reach no tile.', {name: 'Yes, change', press: () => replace(movement)})
}

// amount makes a setting smaller or larger, step by step.
function amount(name, title, write, factor, less, more) {
  const by = f => () => { saveSettings({[name]: settings[name] * f}); again() }
  return {title, text: write(settings[name]), items: [{name: less, press: by(1 / factor)}, {name: more, press: by(factor)}]}
}

const arrange = () => ({title: 'Which task?', items: Object.entries(tasks).map(([id, {name}]) => ({
  name, note: settings.order.includes(id) ? `Place ${settings.order.indexOf(id) + 1}` : 'Hidden', press: () => open(() => place(id)),
}))})

function place(id) {
  const others = settings.order.filter(x => x !== id), at = settings.order.indexOf(id)
  const to = place => () => { saveSettings({order: others.toSpliced(place, 0, id)}); again() }
  if (at < 0) return {title: tasks[id].name, text: 'Hidden', items: [{name: 'Show', press: to(others.length)}]}
  return {title: tasks[id].name, text: `Place ${at + 1}`, items: [
    ...at > 0 ? [{name: 'Earlier', press: to(at - 1)}] : [],
    ...at < others.length ? [{name: 'Later', press: to(at + 1)}] : [],
    {name: 'Hide', press() { saveSettings({order: others}); again() }},
  ]}
}
