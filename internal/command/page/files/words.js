// Functions that format text, for all pages.
import {reports} from './api.js'

// make creates an element with properties and content.
export function make(tag, properties, ...inside) {
  const e = document.createElement(tag)
  for (const [name, value] of Object.entries(properties ?? {}))
    if (name in e) e[name] = value; else e.setAttribute(name, value)
  e.append(...inside.filter(x => x !== undefined && x !== ''))
  return e
}

const whole = new Intl.NumberFormat('en', {maximumFractionDigits: 0})
export const known = n => n !== null && n !== undefined
export const number = n => known(n) ? whole.format(n) : '–'
export const plural = (n, one, many = one + 's') => `${number(n)} ${n === 1 ? one : many}`

// micros formats a time in µs with two significant digits.
export const micros = n => !known(n) ? '–' : n < 1000 ? `${n < 10 ? n.toFixed(1) : number(n)} µs` : `${(n / 1000).toFixed(1)} ms`

// sentence makes a sentence from a phrase of the router's API.
export const sentence = text => text && text[0].toUpperCase() + text.slice(1) + (/[.?!]$/.test(text) ? '' : '.')

// clock formats a time, with the day unless it is today.
export function clock(moment, seconds = true) {
  const at = new Date(moment)
  const time = at.toLocaleTimeString('en-GB', {hour: '2-digit', minute: '2-digit', second: seconds ? '2-digit' : undefined})
  return at.toDateString() === new Date().toDateString() ? time : at.toLocaleDateString('en-GB', {weekday: 'short', day: 'numeric', month: 'short'}) + ', ' + time
}

// ago formats how long ago a time was, in the largest unit.
export function ago(moment) {
  const s = Math.max(0, (Date.now() - new Date(moment)) / 1000)
  const [n, unit] = s < 90 ? [s, 'second'] : s < 5400 ? [s / 60, 'minute'] : s < 129600 ? [s / 3600, 'hour'] : [s / 86400, 'day']
  return plural(Math.round(n), unit)
}

// troubles returns the problems of a cluster, one sentence each.
export function troubles(cluster) {
  const list = cluster.addresses.filter(a => a.by !== a.owner).map(a =>
    a.by ? `${a.by} answers for ${a.addr} since ${clock(a.since)}: ${a.why}.` : `Nobody answers for ${a.addr}: ${a.why}.`)
  for (const h of cluster.hosts) {
    if (!reports(h)) {
      list.push(`${h.id} is ${h.state}.`)
      continue // the rest would be from its last report
    }
    if (h.error) list.push(`${h.id} cannot be reached: ${h.error}.`)
    for (const [name, s] of Object.entries(h.services)) {
      const isIdle = h.exclusions.some(x => x.host === h.id && x.service === name && x.reason === 'no-weight') // it needs no server
      if (!s.healthy && !isIdle) list.push(`${name} on ${h.id} is unhealthy.`)
      if (s.forecast.full) list.push(`${name} on ${h.id} may reach its capacity at ${clock(s.forecast.full, false)}: add hosts.`)
    }
    for (const [peer, ways] of Object.entries(h.paths))
      for (const way of ways) if (!way.ok && cluster.hosts.some(p => p.id === peer && reports(p))) list.push(`${h.id} cannot hand ${way.service} to ${peer}: ${way.why}.`)
    for (const [name, s] of Object.entries(h.servers)) if (!s.healthy) list.push(`${h.id} finds the server ${name} unhealthy.`)
  }
  return list
}

// exclusions says why a host gets no new connections, one sentence for each reason, and whether that is a fault.
export function exclusions(cluster, host) {
  if (!reports(host)) {
    const why = {missing: 'it does not answer', dead: 'it has not answered for a long time'}[host.state]
    return [{text: why ? `Gets nothing: ${why}.` : 'Gets nothing from other hosts: its router is silent.', fault: true}]
  }
  const judges = cluster.hosts.filter(h => reports(h) && !h.error), reasons = new Map()
  for (const h of judges)
    for (const x of h.exclusions.filter(x => x.host === host.id)) {
      const key = [x.service, x.frontend, x.why].join()
      reasons.set(key, {...x, by: [...reasons.get(key)?.by ?? [], h.id]})
    }
  return [...reasons.values()].map(x => {
    const byAll = judges.every(h => h.id === host.id || x.by.includes(h.id))
    return {text: `Gets nothing of ${x.service}${x.frontend ? ' at ' + x.frontend : ''}${byAll ? '' : ' from ' + x.by.join(', ')}: ${x.why}.`, fault: x.fault}
  })
}

// story sorts events, newest first. If several hosts report the same event, it appears once.
export function story(events) {
  const list = []
  for (const e of events.filter(e => !e.error)) { // errors are from hosts that do not answer
    const same = list.findLast(x => x.text === e.text && new Date(e.time) - new Date(x.time) < 10000)
    if (!same) list.push({...e, hosts: [e.host]})
    else if (!same.hosts.includes(e.host)) same.hosts.push(e.host)
  }
  return list.reverse()
}

// expected shows the forecast for a service: by hour, and when it reaches its capacity.
export function expected(service, {capacity, full, hours}) {
  if (!hours) return [make('p', {}, `There is no forecast for ${service} yet. The host needs some days of data.`)]
  const hour = start => clock(start, false).slice(-5) // with a date, the table would not fit on a phone
  const row = h => make('tr', {}, make('th', {scope: 'row'}, hour(h.start)), make('td', {}, number(h.mean)), ...[h.band80, h.band95].map(band => make('td', {}, band.map(number).join('–'))))
  const when = full ? `From ${clock(full, false)} the chance of more is 5 %.` : 'The chance of more within a day is below 5 %.'
  return [
    make('table', {}, make('caption', {}, `Expected connections of ${service}`),
      make('thead', {}, make('tr', {}, ...['Hour', 'Average', '80 % sure', '95 % sure'].map(x => make('th', {scope: 'col'}, x)))), make('tbody', {}, ...hours.map(row))),
    make('p', {}, capacity ? `Its capacity is ${number(capacity)}. ${when}` : 'The configuration sets no capacity, so there is no warning.'),
  ]
}

// where says which host a client dialled, and which one serves it.
export const where = f => `dialled ${f.dialled || f.dialled_at} and is served by ${f.served || 'a host that is gone'}${f.since ? `, since ${clock(f.since)}` : ''}.`
