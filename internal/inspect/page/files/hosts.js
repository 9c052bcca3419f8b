// What follows from the figures of hosts, for all pages.

// compareNames sorts as people do: h1, h2, h10.
export const compareNames = new Intl.Collator('en', {numeric: true}).compare

// connections returns the number of a host's connections, for all services.
export const connections = host => Object.values(host.services).reduce((n, s) => n + s.connections, 0)

// isReporting says whether a host's figures are those of now. Otherwise they are from its last report.
export const isReporting = host => ['up', 'draining', 'joining'].includes(host.state)

// total returns the number of the cluster's connections, as far as they are known.
export const total = hosts => hosts.filter(isReporting).reduce((n, h) => n + connections(h), 0)

// isDraining says whether a whole host is drained. If the host has not responded, only its state tells that.
export const isDraining = host => host.error ? host.state === 'draining' : host.drain.includes('stop_serving')

// hasStoppedRedirecting says whether a host keeps all clients that dial it, as after "carom drain --keep".
export const hasStoppedRedirecting = host => host.drain.includes('stop_redirecting')

// listDrainedServices returns the services of a host that have a drain of their own.
export const listDrainedServices = host => Object.keys(host.services).filter(name => host.services[name].drain?.length)

// drains says whether a service is drained on a host, alone or with the whole host.
export const drains = (host, service) => isDraining(host) || listDrainedServices(host).includes(service)

// onlyRedirects says whether a host has the weight 0 for a service, and so needs no server.
export const onlyRedirects = (host, service) => host.services[service].weight === 0

// listUnhealthyServices returns the services for which a host should have a healthy server, and has none.
export const listUnhealthyServices = host => Object.keys(host.services).filter(name => !host.services[name].healthy && !onlyRedirects(host, name))

// takesClients says whether a host offers to serve new clients of a service.
export const takesClients = (host, service) =>
  isReporting(host) && host.services[service]?.healthy && !drains(host, service) && !onlyRedirects(host, service)

// yielding are the reasons of exclusions that end when no other host can serve: that of a backup, and the ejections
// (see IsEjection in Go).
const yielding = ['backup', 'no-answers', 'too-quick', 'no-handshake', 'no-completion', 'path-lossy']

// listStranded says which clients of a service no peer would take from a host, if that were drained: all ("web"), those
// of some addresses ("web at 2001:db8::1"), or none.
export function listStranded(hosts, host, service) {
  const firm = host.exclusions.filter(x => x.service === service && !yielding.includes(x.reason))
  const peers = hosts.filter(p => p !== host && isReporting(p) && p.services[service] && !drains(p, service))
  const isExcluded = (peer, frontend) => host.error ? !peer.services[service].healthy // a host's report lacks its exclusions
    : firm.some(x => x.host === peer.id && [undefined, '', frontend].includes(x.frontend))
  const hasTaker = frontend => peers.some(p => !isExcluded(p, frontend))
  if (!hasTaker()) return [service]
  return [...new Set(firm.map(x => x.frontend))].filter(frontend => !hasTaker(frontend)).map(frontend => `${service} at ${frontend}`)
}

// listRevived returns the drained hosts that would keep clients of a service again if a further host were drained. For
// example, h2 is drained, and redirects its clients to h1. If h1 is drained, too, then h2 has no peer left, and keeps them.
export function listRevived(hosts, host, service) {
  const others = hosts.filter(h => h !== host)
  const redirectsAll = h => drains(h, service) && !hasStoppedRedirecting(h) && !h.services[service].dry_run
  const needsHost = h => listStranded(others, h, service).join() !== listStranded(hosts, h, service).join()
  return others.filter(h => isReporting(h) && h.services[service] && redirectsAll(h) && needsHost(h))
}
