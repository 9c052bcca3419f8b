// The user's settings, which the browser remembers.
const first = {
  input: '', // hands, switch, steps or pointer; empty: ask the user
  scan: 1500, // ms for which each tile is lit
  dwell: 1000, // ms for which the pointer must stay on a tile to press it
  hold: 2500, // ms for which the head must stay still after a lean to press the tile
  range: 5, // distance between rest and lean, in pixels of 320 × 240
  size: 'medium', // of the tiles: large, medium or small
  order: ['hosts', 'connections', 'events', 'forecast'], // of the visible tasks
}

export const settings = {...first, ...JSON.parse(localStorage.getItem('console') ?? '{}')}

// A link may set the input, for users who cannot choose it themselves: /console/?input=steps.
const asked = new URLSearchParams(location.search).get('input')
if (['hands', 'switch', 'steps', 'pointer'].includes(asked)) settings.input = asked

export function saveSettings(changes) {
  Object.assign(settings, changes)
  localStorage.setItem('console', JSON.stringify(settings))
}

export const resetSettings = () => saveSettings(first)
