package loadinfo

import (
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"time"
)

// An IgnoredHost is a host that this one hears, and ignores. That is no fault, since clusters may share a
// network. But it may be the reason why a host is alone.
type IgnoredHost struct {
	// Addr is its address. Nothing confirms it.
	Addr netip.Addr
	// Reason matches ErrUnlisted or, for a foreign host, ErrCluster, ErrKey, ErrTag or ErrVersion.
	Reason error

	heard time.Time
}

const (
	// maxOutsiders limits the memory and the log, since strangers decide how many addresses there are.
	maxOutsiders = 64
	// outsiderMemory is how long an outsider is remembered after it was last heard.
	outsiderMemory = time.Minute
)

// RecordIgnored is for a Transport that ignores the host at an address; see [IgnoredHost] for the reasons. A host
// is logged once, however long it is heard. While 64 are remembered, further ones are neither that nor logged.
func (b *Table) RecordIgnored(addr netip.Addr, why error, now time.Time, log *slog.Logger) {
	isNew := b.rememberOutsider(IgnoredHost{addr.Unmap(), why, now})
	switch {
	case !isNew:
	case errors.Is(why, ErrUnlisted):
		log.Warn("a host is ignored", "event", "host-unlisted", "from", addr.Unmap(), "err", why)
	default:
		log.Info("a host of another cluster is ignored", "event", "host-foreign", "from", addr.Unmap(), "err", why)
	}
}

func (b *Table) rememberOutsider(o IgnoredHost) (isNew bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.forgetOutsiders(o.heard)
	_, known := b.outsiders[o.Addr]
	if !known && len(b.outsiders) == maxOutsiders {
		return false
	}
	b.outsiders[o.Addr] = o
	return !known
}

func (b *Table) forgetOutsiders(now time.Time) {
	maps.DeleteFunc(b.outsiders, func(_ netip.Addr, o IgnoredHost) bool { return age(o.heard, now) >= outsiderMemory })
}

// IgnoredHosts returns up to 64 of the hosts that were ignored in the last minute and have not been accepted
// since, in the order of their addresses.
func (b *Table) IgnoredHosts(now time.Time) []IgnoredHost {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.forgetOutsiders(now)
	return slices.SortedFunc(maps.Values(b.outsiders), func(x, y IgnoredHost) int { return x.Addr.Compare(y.Addr) })
}
