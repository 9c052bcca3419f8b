package ratelimit

import (
	"maps"
	"sync"
	"time"
)

const (
	// quietTime is how long an event must be absent before it counts as new again.
	quietTime = time.Minute
	// maxKinds limits the memory and the log, since others determine how many kinds there are.
	maxKinds = 256
)

// A RepeatFilter remembers recent events, to tell new ones from repeats, so that each is logged only once. It is safe for
// concurrent use, and its zero value is ready.
type RepeatFilter struct {
	mu   sync.Mutex
	last map[string]time.Time
}

// IsNew records an event at now, and reports whether it had not happened for a minute. While 256 other events have
// happened within the last minute, none is new.
func (m *RepeatFilter) IsNew(what string, now time.Time) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.last == nil {
		m.last = make(map[string]time.Time)
	}
	last, before := m.last[what]
	if !before && len(m.last) == maxKinds {
		maps.DeleteFunc(m.last, func(_ string, at time.Time) bool { return now.Sub(at) >= quietTime })
		if len(m.last) == maxKinds {
			return false
		}
	}
	m.last[what] = now
	return !before || now.Sub(last) >= quietTime
}
