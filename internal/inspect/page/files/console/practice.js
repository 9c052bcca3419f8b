// A guided test: the user presses five tiles, one after another. From this the console learns the
// right speed, and how far the user's head moves.
import * as board from './board.js'
import {home, open, replace} from './screens.js'
import {isByHead, measure} from './camera.js'
import {saveSettings, settings, usesCamera} from './settings.js'

const mostTiles = 7
const targets = [1, 3, 6, 4, 0] // among mostTiles; with fewer tiles they move closer together

export function practise() {
  let hit = 0, missed = 0
  let isMeasured = true // presses by hand or by key say nothing about a head
  const waits = [], range = measure()
  const round = () => {
    const lit = performance.now()
    const length = Math.min(mostTiles, board.countPlaces())
    const target = Math.floor(targets[hit] * length / mostTiles)
    const press = i => click => {
      if (usesCamera() && !isByHead(click)) isMeasured = false
      if (i === target) { hit++; waits.push(performance.now() - Math.max(lit, board.selectedAt)) } else missed++
      replace(hit < targets.length ? round : result)
    }
    const items = Array.from({length}, (_, i) => ({name: i === target ? 'Here' : '·', press: press(i)}))
    return {title: 'Press “Here”', text: `${hit} of ${targets.length}`, items, exit: {name: 'Skip', press: () => open(home)}}
  }
  const result = () => {
    const learned = isMeasured ? learn(settings, {missed, waits, moved: range()}) : undefined
    saveSettings(learned ?? {})
    const text = learned ? 'The speed is now yours. You can change it under “My way”.' : 'You can make the tiles larger under “My way”.'
    return {title: missed ? `Five, and ${missed} missed` : 'Five of five', text,
      items: [{name: 'Begin', press: () => open(home)}, {name: 'Once more', press: () => replace(practise)}]}
  }
  return round()
}

// learn returns suitable settings from the results. Users who pressed wrong tiles get more time. With
// a switch, tiles are lit for about twice the user's reaction time. Hands have no settings.
export function learn({input, scan, dwell, hold}, {missed, waits, moved}) {
  const slower = missed > 1 ? 1.4 : missed ? 1.15 : 0.9
  const wait = waits.toSorted((a, b) => a - b)[waits.length >> 1]
  return {
    switch: {scan: Math.max(2 * wait + 300, missed ? scan * slower : 0)},
    pointer: {dwell: dwell * slower, range: moved},
    steps: {hold: hold * slower, range: moved},
  }[input]
}
