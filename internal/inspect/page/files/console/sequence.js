// A camera presses tiles also when its user only talks or looks around. So what must not happen by chance takes a
// sequence: the user presses a marked tile several times in a row, and each time the mark goes to a random place.
// Since nobody can foresee these places, the odds are the same for all aimless movements.
import * as board from './board.js'
import {isWatching} from './camera.js'
import {back, open, replace} from './screens.js'

// An aimless attempt succeeds at most once in so many. Chance seldom finds its way to a confirmation, but it tries to
// end a rest with each press.
const confirmationOdds = 10_000
const wakingOdds = 100_000

// sequence returns the first screen of a sequence. marked and unmarked are items, {name, press}. Only the last
// press of the sequence calls marked.press.
function sequence({title, text, odds, marked, unmarked}) {
  const length = isWatching() ? Math.ceil(Math.log(odds) / Math.log(board.countPlaces())) : 1
  const step = n => ({title, text, unmarked, marked: {
    ...marked, note: `${n} of ${length}`, press: n < length ? () => replace(() => step(n + 1)) : marked.press,
  }})
  return step(1)
}

// confirmation returns a screen that asks before a change. yes is the item that makes the change.
export function confirmation(title, text, yes) {
  const marked = {...yes, look: 'alarm'}
  if (!isWatching()) return {careful: true, title, text, items: [marked]}
  return sequence({title, text, odds: confirmationOdds, marked, unmarked: {name: 'No', press: back}})
}

const resting = () => sequence({
  title: 'Resting', text: 'To go on, follow “Wake up”.', odds: wakingOdds,
  marked: {name: 'Wake up', look: 'accent', press: back},
  unmarked: {name: '·', press: () => replace(resting)},
})

// rest is the tile that makes the console ignore its user, until the user follows a sequence.
export const rest = {name: 'Rest', note: 'To talk, or look away', press: () => open(resting)}
