package gossip

import (
	"container/heap"
	"encoding/binary"
	"sync"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// table holds the latest report of each host, including this one, for relaying. The top of
// its heap is the report that was sent the fewest times, and of those the youngest.
type table struct {
	mu    sync.Mutex
	hosts map[string]*entry
	heard map[string]*entry // reports of other hosts, by content
	heap  entries
	bytes int // of all reports
}

// entry is one report, as it came.
type entry struct {
	id   string
	boot uint64
	msg  string    // encoded, without a key's tag
	made time.Time // when its sender made it, on this host's clock
	keep time.Duration
	end  bool // it says that the host drains
	own  bool
	sent int // number of copies; see lastWord
	at   int // index in the heap
}

// lastWord is how many more copies are sent of a report that says that its host drains. It
// also goes before others. It may be the host's last report, so no later one makes up for a
// lost one. With 4 copies to random hosts one host in 55 gets none, with 12 one in 160,000.
const lastWord = 8

// keepPeriods is how long a report is relayed, in its sender's periods: twice as long as
// boards take to consider the sender dead.
const keepPeriods = 20

func newTable() *table {
	return &table{hosts: map[string]*entry{}, heard: map[string]*entry{}}
}

// put stores a report that is newer than the table's. own says that it is this host's.
func (t *table) put(r *loadinfo.Report, msg []byte, made time.Time, own bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.hosts[r.ID]
	if e == nil {
		e = &entry{}
		t.hosts[r.ID] = e
		heap.Push(&t.heap, e)
	} else {
		t.unsay(e)
	}
	*e = entry{
		id: r.ID, boot: r.Incarnation, msg: string(msg), made: made,
		keep: keepPeriods * max(r.Period, loadinfo.DefaultPeriod),
		end:  r.State == loadinfo.Draining, own: own, at: e.at,
	}
	if e.end {
		e.sent = -lastWord
	}
	if !own {
		t.heard[e.msg] = e
	}
	t.bytes += len(msg)
	heap.Fix(&t.heap, e.at)
}

// has reports whether the report is the latest one of another host.
func (t *table) has(report []byte) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.heard[string(report)] != nil
}

// drained reports whether the host's last report in that life said that it drains.
func (t *table) drained(id string, boot uint64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.hosts[id]
	return e != nil && e.boot == boot && e.end
}

func (t *table) drop(id string) {
	if e := t.hosts[id]; e != nil {
		heap.Remove(&t.heap, e.at)
		t.forget(e)
	}
}

// forget removes an entry that is not in the heap.
func (t *table) forget(e *entry) {
	delete(t.hosts, e.id)
	t.unsay(e)
}

// unsay removes an entry's message from heard and from the total size.
func (t *table) unsay(e *entry) {
	if t.heard[e.msg] == e {
		delete(t.heard, e.msg)
	}
	t.bytes -= len(e.msg)
}

// size returns the number of hosts and the mean length of a report, in bytes.
func (t *table) size() (hosts, length int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := len(t.hosts)
	return n, t.bytes / max(n, 1)
}

// take returns messages to send. With overhead bytes for each they fit into room bytes. It
// leaves out reports that were already sent limit times.
func (t *table) take(now time.Time, overhead, room, limit int) (msgs [][]byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var passed []*entry // removed from the heap for now
	left := room
	for misses := 0; misses < maxMisses && len(t.heap) > 0 && t.heap[0].sent < limit; {
		e := heap.Pop(&t.heap).(*entry)
		if now.Sub(e.made) > e.keep {
			t.forget(e)
			continue
		}
		passed = append(passed, e)
		switch need := overhead + maxAge + len(e.msg); {
		case need <= left:
			left -= need
			e.sent++
			msgs = append(msgs, e.encode(now, nil))
		case need <= room:
			misses++ // a smaller one may fit
		} // otherwise it waits until there is less news of members, without blocking others
	}
	for _, e := range passed {
		heap.Push(&t.heap, e)
	}
	return msgs
}

// maxMisses limits the search for a report that fits the remaining room.
const maxMisses = 4

// maxAge is the longest encoding of a report's age, in bytes: milliseconds as a varint.
const maxAge = binary.MaxVarintLen32

func (e *entry) encode(now time.Time, b []byte) []byte {
	age := min(max(now.Sub(e.made), 0), tooOld)
	return append(binary.AppendUvarint(b, uint64(age/time.Millisecond)), e.msg...)
}

// all appends all reports, each after its length, and forgets those that are too old.
func (t *table) all(now time.Time, b []byte) []byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, e := range t.hosts {
		if now.Sub(e.made) > e.keep {
			t.drop(id)
			continue
		}
		msg := e.encode(now, nil)
		b = append(binary.BigEndian.AppendUint16(b, uint16(len(msg))), msg...)
	}
	return b
}

// entries implements heap.Interface.
type entries []*entry

func (h entries) Len() int { return len(h) }

func (h entries) Less(i, j int) bool {
	a, b := h[i], h[j]
	if a.sent != b.sent {
		return a.sent < b.sent
	}
	return a.made.After(b.made)
}

func (h entries) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].at, h[j].at = i, j
}

func (h *entries) Push(x any) {
	e := x.(*entry)
	e.at = len(*h)
	*h = append(*h, e)
}

func (h *entries) Pop() any {
	last := len(*h) - 1
	e := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	return e
}
