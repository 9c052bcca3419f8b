// The board shows a screen as large tiles around the middle, where nothing can be pressed. All
// inputs use the same functions: at, move or next selects a tile, press presses it, and back goes
// back.
import {make, patch} from '../dom.js'
import {breakable, fit} from './fit.js'
import {settings} from './settings.js'

const sizes = {large: [2, 2], medium: [3, 3], small: [5, 3]}
const board = document.querySelector('#board'), middle = document.querySelector('#middle'), text = document.querySelector('#text')

let tiles = [] // each {button, item, x, y}, x and y in columns and rows
let columns, rows, pressed // pressed: the place of the last pressed tile

export let shown = 0 // counts screens, so that inputs notice a new one
export let selectedAt = 0 // when the current tile was selected

// show shows a screen, and the item that leads back from it. A screen has a title, and is of one of three kinds:
//
//   - {text, items, careful} has a short text in the middle, and a tile for each item. If it is careful, its item is
//     away from the tile that led here.
//   - {paragraphs, items, careful} is wide: these elements fill all rows but the last, which has room for one item.
//   - {text, marked, unmarked} has one marked tile at a random place, and unmarked tiles everywhere else. The place of
//     the tile that led here stays empty, and there is no tile that leads back.
//
// An item is {name, note, look, press}, and press gets the click's event. If not all items or paragraphs fit, they are
// divided into pages, and a tile calls screen.more. screen.page counts from 0. A live screen may have become shorter,
// and then its last page is shown.
export function show(screen, back) {
  replaceTiles(layOut(screen, back))
}

// update shows a newer version of the current screen. If the same tiles are at the same places, the user can go on
// pressing one. Otherwise it counts as a new screen, so that nobody presses a tile that has taken another's place.
export function update(screen, back) {
  const next = layOut(screen, back), describe = list => JSON.stringify(list.map(t => [t.item.name, t.x, t.y]))
  if (describe(next) !== describe(tiles)) return replaceTiles(next)
  tiles.forEach((t, i) => {
    t.item = next[i].item
    patch(t.button, ...next[i].button.childNodes)
    fit(t.button)
  })
}

// layOut fills the middle, and returns the tiles.
function layOut(screen, back) {
  [columns, rows] = innerWidth < innerHeight ? sizes[settings.size].toReversed() : sizes[settings.size]
  board.dataset.size = settings.size
  board.dataset.wide = !!screen.paragraphs
  board.style.setProperty('--columns', columns)
  board.style.setProperty('--rows', rows)
  patch(middle.querySelector('h1'), ...breakable(screen.title))
  patch(text, ...screen.paragraphs?.map(p => p.cloneNode(true)) ?? [screen.text ?? ''])
  fit(middle)
  return screen.marked ? scatterTiles(screen) : arrangeTiles(screen, back)
}

function replaceTiles(next) {
  for (const t of tiles) t.button.remove()
  tiles = next
  board.append(...tiles.map(t => t.button))
  for (const t of tiles) fit(t.button)
  shown++
  deselect()
}

// The room for text changes with the window, and with what the camera says.
const resizes = new ResizeObserver(() => requestAnimationFrame(() => [middle, ...tiles.map(t => t.button)].forEach(fit)))
resizes.observe(board)
resizes.observe(document.querySelector('#camera'))

const center = () => ({x: (columns - 1) / 2, y: (rows - 1) / 2})

// allPlaces returns the places for tiles, row by row.
const allPlaces = () => Array.from({length: columns * rows}, (_, i) => ({x: i % columns, y: Math.floor(i / columns)}))
  .filter(p => distance(p, center()) > 0)

// countPlaces returns how many items fit on a screen, and at how many places a marked tile may appear.
export const countPlaces = () => allPlaces().length - 1

function scatterTiles({marked, unmarked}) {
  const places = allPlaces().filter(p => distance(p, pressed) > 0)
  const lucky = Math.floor(Math.random() * places.length)
  return places.map((place, i) => tile(i === lucky ? marked : unmarked, place))
}

// arrangeTiles puts the items as close to the middle as possible, so that most need only one step. back is always in
// the last corner.
function arrangeTiles(screen, back) {
  let places = allPlaces()
  const corner = places.pop()
  if (screen.paragraphs) places = places.filter(p => p.y === rows - 1)
  places.sort((a, b) => distance(a, center()) - distance(b, center()))
  if (screen.careful && pressed) places.sort((a, b) => Math.min(2, distance(b, pressed)) - Math.min(2, distance(a, pressed)))
  const items = screen.paragraphs ? pageParagraphs(screen) : pageItems(screen, places.length)
  const taken = places.slice(0, items.length).sort((a, b) => a.y - b.y || a.x - b.x)
  return [...items.map((item, i) => tile(item, taken[i])), ...back ? [tile(back, corner)] : []]
}

const distance = (a, b) => Math.hypot(a.x - b.x, a.y - b.y)

// pageItems returns the items of a screen's page, at most as many as there are places. "More" leads to the rest.
function pageItems({items, page, more}, places) {
  if (items.length <= places) return items
  const here = places - 1
  if (page > 0) return pageItems({items: items.slice(here), page: page - 1, more}, places)
  return [...items.slice(0, here), {name: 'More', press: more}]
}

// pageParagraphs removes the paragraphs of the other pages, since a head cannot scroll. It returns the item that leads
// to the next page, or the screen's own on the last one.
function pageParagraphs({items = [], page, more}) {
  const {bottom} = text.getBoundingClientRect(), all = [...text.children]
  const here = all.findIndex((p, i) => i > 0 && p.getBoundingClientRect().bottom > bottom)
  if (here < 0) return items
  for (const p of page > 0 ? all.slice(0, here) : all.slice(here)) p.remove()
  return page > 0 ? pageParagraphs({items, page: page - 1, more}) : [{name: 'More', press: more}]
}

function tile(item, place) {
  const button = make('button', {className: item.look ?? ''}, make('span', {}, ...breakable(item.name)), item.note ? make('small', {}, item.note) : '')
  button.style.gridArea = `${place.y + 1} / ${place.x + 1}`
  const t = {button, item, ...place}
  button.onclick = click => { pressed = place; t.item.press(click) }
  return t
}

const selected = () => tiles.find(t => t.button.classList.contains('selected'))

export const hasSelection = () => !!selected()

// select selects a tile's button, or the middle for none. The focus follows, but cannot show the selection: a browser
// hides it while another window is active, and a user of the camera cannot click to change that.
function select(element) {
  for (const t of tiles) t.button.classList.toggle('selected', t.button === element)
  selectedAt = performance.now()
  element.focus()
}
board.addEventListener('focusin', e => select(e.target)) // by Tab, or by a click

// at selects the tile at a point of the window, or none. It returns whether the selection has changed.
export function at(x, y) {
  const button = document.elementFromPoint(x, y)?.closest('button') ?? undefined
  if (button === selected()?.button) return false
  select(button ?? middle)
  return true
}

// move selects the next tile in a direction, if there is one.
export function move(dx, dy) {
  const from = selected() ?? {x: (columns - 1) / 2, y: (rows - 1) / 2 - (board.dataset.wide === 'true' ? 1 : 0)}
  const cost = t => {
    const along = (t.x - from.x) * dx + (t.y - from.y) * dy, aside = Math.abs((t.x - from.x) * dy) + Math.abs((t.y - from.y) * dx)
    return along > 0 ? along + 2 * aside : Infinity
  }
  const best = tiles.reduce((a, b) => cost(b) < cost(a) ? b : a, tiles[0])
  if (best && cost(best) < Infinity) select(best.button)
}

// next selects the next tile.
export const next = () => select(tiles[(tiles.indexOf(selected()) + 1) % tiles.length]?.button ?? middle)

export const last = () => select(tiles.at(-1)?.button ?? middle)

export const deselect = () => select(middle)

export const press = () => selected()?.button.click()

// fill shows how soon the selected tile is pressed, from 0 to 1.
export const fill = share => selected()?.button.style.setProperty('--fill', share)
