// Drains and undrains, for all pages: which ones a host offers, what the user is asked first, and what has come of them.
import {drain, getCluster, Refused, RouterError} from './api.js'
import {drains, hasStoppedRedirecting, isDraining, isReporting, listDrainedServices, listRevived, listStranded, listUnhealthyServices} from './hosts.js'
import {clock, describeDrains, names} from './words.js'

// A change is {id, on, service, seen}. It drains the host with that ID, or else ends its drains, or only that of a service.
// seen has the host's drains at the time when the change was offered.

const isWhollyDrained = host => isDraining(host) || hasStoppedRedirecting(host)

// drainsOf returns a host's drains as the API expects them. If the host has not responded, its state says only whether
// it is drained. The user then takes that for a plain drain, and so must not end one with --keep.
function drainsOf(host) {
  if (host.error) return {drain: isDraining(host) ? ['stop_serving'] : [], services: {}}
  return {drain: host.drain, services: Object.fromEntries(Object.entries(host.services).map(([name, s]) => [name, s.drain ?? []]))}
}

// listChanges returns the changes that fit a host's drains.
export function listChanges(host) {
  const change = (on, service) => ({id: host.id, on, service, seen: drainsOf(host)})
  return isWhollyDrained(host) ? [change(false)] : [change(true), ...listDrainedServices(host).map(service => change(false, service))]
}

// verbOf and targetOf name a change: "undrain" and "web on h3".
export const verbOf = change => change.on ? 'drain' : 'undrain'
export const targetOf = ({id, service}) => service ? `${service} on ${id}` : id

const findHost = (cluster, change) => cluster.hosts.find(h => h.id === change.id)

// describeChange returns what the user must know before a change. That is {obstacle} if the change is not possible now.
// Otherwise it is {host, warnings}, with a sentence for each effect that the user may not expect.
export function describeChange(cluster, change) {
  const host = findHost(cluster, change)
  if (!host) return {obstacle: `That is not possible now, since ${change.id} has left the cluster.`}
  if (!isReporting(host)) return {obstacle: `That is not possible now, since ${host.id} is ${host.state}.`}
  if (isOvertaken(host, change)) return {obstacle: `Somebody else has changed ${host.id} meanwhile. ${describeDrains(host)}`}
  return {host, warnings: change.on ? warnOfDrain(cluster, host) : warnOfUndrain(host, change)}
}

// isOvertaken says whether a host's drains are no longer those that the user has seen. Like the router, it compares only
// the services that the user has seen.
function isOvertaken(host, {seen}) {
  if (host.error) return isDraining(host) !== seen.drain.includes('stop_serving')
  const differ = (before, now = []) => before.join() !== now.join()
  return differ(seen.drain, host.drain) || Object.entries(seen.services).some(([name, words]) => differ(words, host.services[name]?.drain))
}

function warnOfDrain({hosts}, host) {
  const services = Object.keys(host.services)
  const warnings = []
  const stranded = services.flatMap(name => listStranded(hosts, host, name))
  if (stranded.length) warnings.push(`No other host can take the clients of ${stranded.join(' and ')}, so ${host.id} keeps those that dial it.`)
  else if (services.some(name => host.services[name].dry_run)) warnings.push('With the policy stay, its clients will still be served here.')
  const revived = services.flatMap(name => listRevived(hosts, host, name).map(h => ({id: h.id, name, healthy: h.services[name].healthy})))
  const {serving, failing} = Object.groupBy(revived, x => x.healthy ? 'serving' : 'failing')
  const what = list => [...new Set(list.map(x => x.name))].join(' and ')
  const who = list => names([...new Set(list.map(x => x.id))])
  if (serving) warnings.push(`The hosts that were drained before will serve ${what(serving)} again: ${who(serving)}.`)
  if (failing) warnings.push(`The clients of ${what(failing)} that dial ${who(failing)} will find no healthy server.`)
  return warnings
}

function warnOfUndrain(host, {service}) {
  const warnings = []
  const alone = listDrainedServices(host)
  const unhealthy = listUnhealthyServices(host).filter(name => !service || name === service)
  if (hasStoppedRedirecting(host)) warnings.push(`${describeDrains(host)} Somebody may be about to switch it off.`)
  if (!service && alone.length) warnings.push(`That also ends the separate drain of ${alone.join(' and ')}.`)
  if (!service && host.error) {
    warnings.push(`The figures of ${host.id} are late, so this also ends any separate drain of a service.`,
      'A drain with --keep or --force is refused as a change by somebody else, and needs "carom undrain".')
  }
  if (unhealthy.length) warnings.push(`It has no healthy server for ${unhealthy.join(' and ')}.`)
  return warnings
}

// An Outdated error says that the user has agreed to a change without knowing an obstacle or a warning that holds now.
export class Outdated extends Refused {}

// recheck throws a Refused error unless a change is still what the user has agreed to. The figures behind the question may
// be seconds old, and meanwhile somebody else may have drained the last other host.
//
// Limit: two users who agree at the same instant both pass, since the hosts share no lock. So does one whose figures
// cannot be fetched. The pages then say that all hosts are drained, and each host serves the clients that dial it.
async function recheck(change, accepted) {
  const cluster = await getCluster().catch(() => {})
  if (!cluster) return // Figures that fail must not block a change in an emergency, and the host still checks its own drains.
  const {obstacle, warnings} = describeChange(cluster, change)
  const news = obstacle ?? warnings.filter(text => !accepted.includes(text)).join(' ')
  if (news) throw new Outdated(news)
}

// An Attempt is the request for a change, and what is known about its result. A request whose response is lost may have
// made the change, or may still make it. Only the host's later figures can tell.
export class Attempt {
  error // why the router has not confirmed the change
  doneAt // when the change was confirmed, or first seen in the figures, in ms
  #isMissing = false // the latest figures show that the change has not been made

  // accepted are the warnings that the user has read.
  constructor(change, accepted) { Object.assign(this, {change, accepted}) }

  // send makes the request. The host refuses it if somebody else has changed its drains since the user saw them.
  async send() {
    const {id, on, service, seen} = this.change
    try {
      await recheck(this.change, this.accepted)
      await drain(id, on, {services: service && [service], expected: seen})
      this.doneAt = Date.now()
    } catch (error) {
      this.error = error
    }
  }

  get isUnknown() { return !!this.error && !(this.error instanceof Refused) && !this.doneAt }

  // observe looks for the change in the latest figures. cluster is undefined if the request for them has failed.
  observe(cluster) {
    if (!this.isUnknown) return
    const isMade = cluster && checkChange(findHost(cluster, this.change), this.change)
    this.#isMissing = isMade === false
    if (isMade) this.doneAt = Date.now()
  }

  // done says what a change that was made has done: "h3 was drained".
  get done() { return `${targetOf(this.change)} was ${verbOf(this.change)}ed` }

  // describe returns sentences about a request that has ended with an error.
  describe() {
    const verb = verbOf(this.change), target = targetOf(this.change), request = `request to ${verb} ${target}`
    if (this.error instanceof Refused) return [`The ${request} was refused.`, this.error.message]
    const hasRecovered = this.doneAt || this.#isMissing // so it is no longer true that the router does not respond
    const reason = this.error instanceof RouterError || !hasRecovered ? [this.error.message] : []
    if (this.doneAt) return [`The ${request} was not confirmed, but the figures of ${clock(this.doneAt)} show that ${this.done}.`, ...reason]
    const soFar = `So far, ${target} is ${this.change.on ? 'not' : 'still'} drained, but the request may yet arrive.`
    return [`The result of the ${request} is unknown.`, ...this.#isMissing ? [soFar] : [], ...reason]
  }
}

// checkChange says whether a host's figures show a change, or returns undefined if they cannot tell.
function checkChange(host, {on, service}) {
  if (!host || !isReporting(host)) return undefined
  if (service) return host.error ? undefined : !drains(host, service)
  return on ? isDraining(host) : !isWhollyDrained(host)
}
