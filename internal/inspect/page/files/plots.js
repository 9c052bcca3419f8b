// Plots with uPlot. They use the page's colours, and so follow its colour scheme.
/* global uPlot */
const height = 44
const colour = (u, name) => getComputedStyle(u.root.querySelector('.' + name)).color

// createPlot creates a plot with a host's line in front of the range of all hosts, so that unusual
// values are easy to see. update takes times, the lowest, the highest and the host's own values,
// and the top of the scale, which all plots share. point is called with the time under the cursor. With
// spanGaps, the line continues across unknown values.
export function createPlot(place, point, spanGaps) {
  let top = 1
  const plot = new uPlot({
    width: place.clientWidth || 300, height,
    legend: {show: false},
    padding: [3, 3, 3, 3],
    axes: [{show: false}, {show: false}],
    scales: {y: {range: () => [0, top]}},
    series: [{}, {points: {show: false}}, {points: {show: false}}, {stroke: u => colour(u, 'ink'), width: 1.75, points: {show: false}, spanGaps}],
    bands: [{series: [2, 1], fill: u => colour(u, 'shade')}],
    cursor: {y: false, drag: {x: false, y: false}, sync: {key: 'hosts'}, points: {show: (u, i) => i === 3 ? undefined : false, size: 6}},
    hooks: {setCursor: [u => point(u.cursor.idx ?? null)]},
  }, [[], [], [], []], place)
  for (const className of ['ink', 'shade']) plot.root.append(Object.assign(document.createElement('i'), {className}))
  new ResizeObserver(() => place.clientWidth && plot.setSize({width: place.clientWidth, height})).observe(place)
  return {plot, update(data, highest) { top = highest || 1; plot.setData(data) }}
}
