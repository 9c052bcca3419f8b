// Plots with uPlot. They use the page's colours, and so follow its colour scheme.
/* global uPlot */
const height = 44
const colour = (u, name) => getComputedStyle(u.root.querySelector('.' + name)).color

// createPlot creates a plot with a host's line in front of the range of all hosts, so that unusual
// values are easy to see. update takes times, the lowest, the highest and the host's own values,
// and the top of the scale, which all plots share. point is called with the place of the pointer, from 0 to 1, or
// with null when it leaves. With spanGaps, the line continues across unknown values.
export function createPlot(place, point, spanGaps) {
  let top = 1
  const plot = new uPlot({
    width: 300, height,
    legend: {show: false},
    padding: [3, 3, 3, 3],
    axes: [{show: false}, {show: false}],
    scales: {y: {range: () => [0, top]}},
    series: [{}, {points: {show: false}}, {points: {show: false}}, {stroke: u => colour(u, 'ink'), width: 1.75, points: {show: false}, spanGaps}],
    bands: [{series: [2, 1], fill: u => colour(u, 'shade')}],
    cursor: {show: false}, // uPlot's would stay at its pixel while the history moves on
  }, [[], [], [], []], place)
  for (const className of ['ink', 'shade']) plot.root.append(Object.assign(document.createElement('i'), {className}))
  plot.over.onpointermove = e => point(e.offsetX / plot.over.clientWidth)
  plot.over.onpointerleave = () => point(null)
  new ResizeObserver(() => place.clientWidth && plot.setSize({width: place.clientWidth, height})).observe(place)
  return {plot, update(data, highest) { top = highest || 1; plot.setData(data) }}
}
