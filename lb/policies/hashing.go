package policies

import (
	"hash/fnv"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// A FlowPart is the part of a flow that a policy hashes.
type FlowPart uint8

const (
	// ByConn hashes the whole connection: each connection of a client may go to
	// another host.
	ByConn FlowPart = iota
	// ByClient hashes only the client's address. A client's connections stay together,
	// which helps caches and sessions, but so do those of all clients behind one address
	// translator.
	ByClient
	// ByObject hashes the requested object; see [lb.Flow.Object]. Connections for an object stay together, so
	// that few hosts need a copy of it.
	ByObject
)

func (k FlowPart) hash(f lb.Flow) uint64 {
	switch k {
	case ByClient:
		return f.Client
	case ByObject:
		return scramble(f.Object)
	}
	return f.Conn
}

// hashPicker is the picker of policies that hash: a table maps each key to its host.
type hashPicker struct {
	table keyTable
	by    FlowPart
	self  int
}

type keyTable interface {
	// lookup returns the host of a key, or noHost if there are no hosts.
	lookup(key uint64) int
}

func (p *hashPicker) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	return choiceFor(p.table.lookup(p.by.hash(f)), p.self)
}

func (p *hashPicker) key(f lb.Flow) uint64 { return p.by.hash(f) }

// numbers returns a stream of random numbers for a host, the same on every entry host. The
// seed is the FNV-1a hash of its ID and a zero byte.
func numbers(id string) draws {
	h := fnv.New64a()
	h.Write(append([]byte(id), 0))
	return draws(h.Sum64())
}

// scramble is a hash of x.
func scramble(x uint64) uint64 {
	d := draws(x)
	return d.next()
}
