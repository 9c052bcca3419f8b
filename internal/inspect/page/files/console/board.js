// The board shows a screen as large tiles around the middle, where nothing can be pressed. All
// inputs use the same functions: at, move or next selects a tile, press presses it, and back goes
// back.
import {make} from '../words.js'
import {settings} from './settings.js'

const sizes = {large: [2, 2], medium: [3, 3], small: [5, 3]}
const board = document.querySelector('#board'), middle = document.querySelector('#middle')

let tiles = [] // each {button, x, y}, x and y in columns and rows
let columns, rows, pressed // pressed: the place of the last pressed tile

export let shown = 0 // counts screens, so that inputs notice a new one
export let careful = false // the screen asks for a confirmation of a change
export let selectedAt = 0 // when the current tile was selected
board.addEventListener('focusin', () => { selectedAt = performance.now() })

// show shows a screen: {title, text, items, wide, careful}. An item is {name, note, press}. text is
// a string or an element; on a wide screen it fills all rows but the last. Items are as close to
// the middle as possible, so most need only one step. back is also an item, always in the last
// corner. The item of a careful screen is away from the tile that led there.
export function show(screen, back) {
  [columns, rows] = sizes[settings.size]
  const center = {x: (columns - 1) / 2, y: (rows - 1) / 2}
  let places = Array.from({length: columns * rows}, (_, i) => ({x: i % columns, y: Math.floor(i / columns)}))
  const corner = places.pop()
  if (screen.wide) places = places.filter(p => p.y === rows - 1)
  places = places.filter(p => distance(p, center)).sort((a, b) => distance(a, center) - distance(b, center))
  if (screen.careful && pressed) places.sort((a, b) => Math.min(2, distance(b, pressed)) - Math.min(2, distance(a, pressed)))
  const items = page(screen.items ?? [], places.length, screen)
  const taken = places.slice(0, items.length).sort((a, b) => a.y - b.y || a.x - b.x)
  tiles = items.map((item, i) => tile(item, taken[i]))
  if (back) tiles.push(tile(back, corner))
  board.dataset.size = settings.size
  board.dataset.wide = !!screen.wide
  board.style.setProperty('--columns', columns)
  board.style.setProperty('--rows', rows)
  middle.querySelector('h1').textContent = screen.title
  middle.querySelector('#text').replaceChildren(screen.text ?? '')
  board.replaceChildren(middle, ...tiles.map(t => t.button))
  careful = !!screen.careful
  shown++
  middle.focus()
}

const distance = (a, b) => Math.hypot(a.x - b.x, a.y - b.y)

// page returns as many items as there are places. "More" leads to the rest.
function page(items, places, screen) {
  if (items.length <= places) return items
  const here = places - 1
  const more = {name: 'More', press: () => screen.more({...screen, items: items.slice(here)})}
  return [...items.slice(0, here), more]
}

function tile(item, place) {
  const button = make('button', {}, make('span', {}, item.name), item.note ? make('small', {}, item.note) : '')
  button.style.gridArea = `${place.y + 1} / ${place.x + 1}`
  button.onclick = () => { pressed = place; item.press() }
  return {button, ...place}
}

const focussed = () => tiles.find(t => t.button === document.activeElement)

// at selects the tile at a point of the window, or none. It returns whether the selection has changed.
export function at(x, y) {
  const e = document.elementFromPoint(x, y)?.closest('button') ?? middle
  if (e === document.activeElement) return false
  e.focus()
  return true
}

// move selects the next tile in a direction, if there is one.
export function move(dx, dy) {
  const from = focussed() ?? {x: (columns - 1) / 2, y: (rows - 1) / 2 - (board.dataset.wide === 'true' ? 1 : 0)}
  const cost = t => {
    const along = (t.x - from.x) * dx + (t.y - from.y) * dy, aside = Math.abs((t.x - from.x) * dy) + Math.abs((t.y - from.y) * dx)
    return along > 0 ? along + 2 * aside : Infinity
  }
  const best = tiles.reduce((a, b) => cost(b) < cost(a) ? b : a, tiles[0])
  if (best && cost(best) < Infinity) best.button.focus()
}

// next selects the next tile.
export const next = () => tiles[(tiles.indexOf(focussed()) + 1) % tiles.length]?.button.focus()

export const press = () => focussed()?.button.click()

// fill shows how soon the selected tile is pressed, from 0 to 1.
export const fill = share => focussed()?.button.style.setProperty('--fill', share)
