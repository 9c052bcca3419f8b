// The dashboard asks the cluster every two seconds, and shows the answer.
import {ask, connections, drain, drains, reports, total, whyNot} from './api.js'
import {small} from './plots.js'
import {ago, clock, exclusions, expected, known, make, micros, number, plural, sentence, story, troubles, where} from './words.js'

const $ = selector => document.querySelector(selector)
const rows = new Map() // of hosts, by ID
let cluster, history, picked = null // picked: the selected step of the history; null: now

// put changes a text only if it differs, since screen readers read changes aloud.
const put = (e, text) => { if (e.textContent !== text) e.textContent = text }

function summary() {
  const up = cluster.hosts.filter(h => h.state === 'up').length, all = cluster.hosts.length
  put($('#headline'), `${up === all ? plural(all, 'host') + ' up' : `${up} of ${plural(all, 'host')} up`}, ${plural(total(cluster.hosts), 'connection')}`)
  const list = troubles(cluster)
  if ($('#troubles').dataset.is === list.join()) return
  $('#troubles').dataset.is = list.join()
  $('#troubles').replaceChildren(...list.map(text => make('li', {}, text)))
}

// bar creates a number with its name and its share of the largest one. shares updates it.
const bar = name => make('p', {className: name}, make('span', {}, name), make('i', {}), make('b', {}))

// row creates a host's row on the page. hosts updates it.
function row(id) {
  const part = name => make('div', {className: name})
  const r = {
    item: make('li', {className: 'row'}), name: make('button', {className: 'name', ariaExpanded: 'false'}), state: make('span', {className: 'state'}),
    connections: part('connections'), choices: part('choices'), stop: make('p', {className: 'stop'}), more: part('more'),
    now: make('output', {}), took: make('output', {}), dialled: bar('dialled'), served: bar('served'), why: make('ul', {className: 'why'}),
  }
  r.more.hidden = true
  r.name.onclick = () => {
    r.more.hidden = !r.more.hidden
    r.name.ariaExpanded = String(!r.more.hidden)
  }
  r.change = make('button', {onclick: () => confirmDrain(id)})
  r.details = part('details')
  r.more.append(r.details, r.change)
  r.item.append(make('h3', {}, r.name, r.state), make('div', {className: 'shares'}, r.dialled, r.served), r.connections, r.choices, r.stop, r.why, r.more)
  $('#rows').append(r.item)
  r.connections.append(part('plot'), r.now)
  r.choices.append(part('plot'), r.took)
  r.line = small(r.connections.firstChild, point, false) // a gap is a time when the host was missing
  r.time = small(r.choices.firstChild, point, true)
  return r
}

function hosts() {
  const ids = cluster.hosts.map(h => h.id)
  for (const [id, r] of rows) if (!ids.includes(id)) { r.item.remove(); r.line.plot.destroy(); r.time.plot.destroy(); rows.delete(id) }
  $('#hosts').hidden = false
  for (const h of cluster.hosts) {
    if (!rows.has(h.id)) rows.set(h.id, row(h.id))
    const r = rows.get(h.id)
    r.item.dataset.state = h.state
    put(r.name, h.id)
    put(r.state, h.state === 'up' ? h.addr : h.state)
    const why = exclusions(cluster, h)
    if (r.why.textContent !== why.map(x => x.text).join('')) r.why.replaceChildren(...why.map(x => make('li', {className: x.fault ? 'fault' : ''}, x.text)))
    put(r.stop, !reports(h) ? '–' : h.may_stop ? 'Yes' : h.would_break ? `No: it would break ${number(h.would_break)}` : 'No: ' + h.why)
    const on = !drains(h)
    put(r.change, on ? 'Drain…' : 'Take connections again…')
    r.change.hidden = whyNot(cluster, h.id) !== ''
    if (!r.more.hidden || !r.details.hasChildNodes()) r.details.replaceChildren(...details(h))
  }
}

function details(h) {
  const heads = ['Service', 'Connections', 'Dialled', 'Served', 'Handed over', 'Taken', 'Refused']
  const services = Object.entries(h.services).map(([name, s]) => make('tr', {}, make('th', {scope: 'row'}, name + (s.healthy ? '' : ' (unhealthy)')),
    ...[s.connections, s.dialled, s.served, s.handed_over, s.taken, s.refused].map(n => make('td', {}, number(n)))))
  const ways = Object.entries(h.paths).map(([peer, list]) => `${peer} ${[...new Set(list.map(w => w.ok ? w.way : 'no path: ' + w.why))].join(', ')}`)
  return [
    make('div', {className: 'wide', tabIndex: 0, role: 'group', ariaLabel: 'Services of ' + h.id}, make('table', {}, make('thead', {}, make('tr', {}, ...heads.map(x => make('th', {scope: 'col'}, x)))), make('tbody', {}, ...services)),
      ...Object.entries(h.services).flatMap(([name, s]) => expected(name, s.forecast))),
    make('p', {}, `${h.addr}${h.version && `, version ${h.version}, running for ${ago(h.since)}`}.${ways.length ? ' It reaches ' + ways.join('; ') + '.' : ''}`),
  ]
}

// plots shows the history. All hosts have the same scale, so their lines can be compared.
function plots() {
  const all = Object.values(history.hosts)
  const times = all[0].connections.map((_, i) => history.start / 1000 + i * history.step_seconds)
  for (const [series, plot, label, write] of [['connections', 'line', '#most', number], ['decision_us', 'time', '#longest', micros]]) {
    const each = times.map((_, i) => all.map(h => h[series][i]).filter(known))
    const low = each.map(v => v.length ? Math.min(...v) : null), high = each.map(v => v.length ? Math.max(...v) : null)
    const top = Math.max(...high.filter(known), 0)
    for (const [id, r] of rows) r[plot].update([times, low, high, history.hosts[id]?.[series] ?? times.map(() => null)], top * 1.05)
    put($(label), `0 to ${write(top)}`)
  }
  const when = $('#when')
  when.max = times.length - 1
  if (picked === null) when.value = when.max
  put($('#start'), clock(history.start, false))
  figures()
}

// shares shows how many new connections were dialled at each host, and how many it has served, in the time of the plots.
function shares() {
  const sum = (id, name) => history.hosts[id]?.[name].some(known) ? history.hosts[id][name].reduce((a, b) => a + b, 0) : null
  const all = [...rows].flatMap(([id, r]) => ['dialled', 'served'].map(name => [r[name], sum(id, name)]))
  const most = Math.max(1, ...all.map(([, n]) => n))
  for (const [e, n] of all) {
    put(e.lastChild, number(n))
    e.style.setProperty('--share', n / most)
  }
  put($('#since'), 'since ' + clock(history.start, false))
}

// figures shows the numbers next to the plots, for now or the selected time.
function figures() {
  const moment = picked === null ? 'now' : clock(history.start + picked * history.step_seconds * 1000)
  put($('#moment'), moment)
  $('#when').ariaValueText = moment
  for (const [id, r] of rows) {
    const h = history.hosts[id], now = cluster.hosts.find(h => h.id === id)
    put(r.now, number(picked !== null ? h?.connections[picked] : reports(now) ? connections(now) : null))
    put(r.took, micros(picked === null ? h?.decision_us.findLast(known) : h?.decision_us[picked]))
  }
}

function point(step) {
  if (step === picked || !history) return
  picked = step
  $('#when').value = step ?? $('#when').max
  figures()
}

$('#when').oninput = e => {
  const step = +e.target.value === +e.target.max ? null : +e.target.value
  point(step)
  for (const {line: {plot}} of rows.values()) plot.setCursor(step === null ? {left: -10, top: -10} : {left: plot.valToPos(plot.data[0][step], 'x'), top: 0}, false)
}

// short leaves out the middle of a long ID, since the IDs of a cluster usually differ at their start or at their end.
const short = id => [...id].length <= 13 ? id : [...id].slice(0, 6).join('') + '…' + [...id].slice(-6).join('')

// handing shows a table of connections, by the host that handed them over and the host that serves them.
function handing() {
  const ids = cluster.hosts.map(h => h.id), most = Math.max(1, ...cluster.hosts.flatMap(h => Object.values(h.handing)))
  $('#handing').hidden = ids.length < 2
  $('#handing table').replaceChildren(
    make('thead', {}, make('tr', {}, make('th', {scope: 'col'}, 'from'), ...ids.map(id => make('th', {scope: 'col', title: id}, 'to ' + short(id))))),
    make('tbody', {}, ...cluster.hosts.map(h => make('tr', {}, make('th', {scope: 'row', title: h.id}, short(h.id)), ...ids.map(id => {
      const cell = make('td', {}, id === h.id ? '' : number(h.error ? null : h.handing[id] ?? 0))
      cell.style.setProperty('--share', (h.handing[id] ?? 0) / most)
      return cell
    })))))
}

function events(list) {
  $('#events').hidden = false
  const item = e => make('li', {className: e.level}, make('time', {dateTime: e.time}, clock(e.time)), make('span', {}, e.hosts.join(', ')), make('p', {}, e.text))
  $('#events ol').replaceChildren(...story(list).slice(0, 40).map(item))
  if (!list.length) $('#events ol').append(make('li', {}, make('p', {}, 'Nothing has happened yet.')))
}

// access says what is not allowed here, and how to get access.
function access() {
  $('#find').hidden = !cluster.changeable
  put($('#access'), cluster.changeable && !cluster.others_changeable ? `Only ${cluster.host} can be changed from here. ${sentence(cluster.why_not)}` : sentence(cluster.why_not ?? ''))
}

async function confirmDrain(id) {
  const h = cluster.hosts.find(h => h.id === id), on = !drains(h), sure = $('#sure')
  put($('#sure-what'), on ? `Drain ${id}?` : `Let ${id} take connections again?`)
  put($('#sure-why'), on ? `It gets no new connections. Its open ones continue: ${number(connections(h))} now.` : 'It gets its share of new connections.')
  put(sure.querySelector('.strong'), on ? 'Drain ' + id : 'Take again')
  sure.returnValue = ''
  sure.showModal()
  await new Promise(done => sure.addEventListener('close', done, {once: true}))
  if (sure.returnValue !== 'yes') return
  await drain(id, on).then(refresh, e => put($('#headline'), sentence(e.message)))
}

$('#find').onsubmit = async e => {
  e.preventDefault()
  const client = new FormData(e.target).get('client').trim(), found = $('#found')
  found.hidden = false
  try {
    const list = await ask('explain?client=' + encodeURIComponent(client))
    const text = f => make('p', {}, make('b', {}, f.client), ` ${where(f)} ${sentence(f.why.text)}`)
    found.replaceChildren(...list.length ? list.slice(0, 20).map(text) : [make('p', {}, `There is no connection from ${client}.`)])
  } catch (error) {
    found.replaceChildren(make('p', {}, sentence(error.message)))
  }
  found.append(make('button', {onclick: () => { found.hidden = true; e.target.client.focus() }}, 'Close'))
}

// remembered removes the beginning of a history if no host has data for it.
function remembered({step_seconds, start, hosts}) {
  const all = Object.values(hosts)
  const first = Math.max(0, all[0].connections.findIndex((_, i) => all.some(h => known(h.connections[i]))))
  const later = h => Object.fromEntries(Object.entries(h).map(([name, values]) => [name, values.slice(first)]))
  return {step_seconds, start: +new Date(start) + 1000 * first * step_seconds, hosts: Object.fromEntries(Object.entries(hosts).map(([id, h]) => [id, later(h)]))}
}

async function refresh() {
  [cluster, history] = await Promise.all([ask('cluster'), ask('history').then(remembered)])
  summary()
  hosts()
  plots()
  shares()
  handing()
  access()
}

// beat does something now and then repeatedly, but not while the page is hidden.
async function beat(seconds, what) {
  try { if (!document.hidden) await what() } catch (e) { put($('#headline'), sentence(e.message)) }
  setTimeout(beat, seconds * 1000, seconds, what)
}
beat(2, refresh)
beat(5, async () => events(await ask('events')))
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', plots)
