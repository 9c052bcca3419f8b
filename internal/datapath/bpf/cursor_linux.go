package bpf

import (
	"errors"
	"fmt"
	"iter"

	"github.com/cilium/ebpf"
)

// A batchReader is the BatchLookup of a map of flows.
type batchReader[V any] func(*ebpf.MapBatchCursor, []datapathFlowKey, []V) (int, error)

// A mapCursor is a position in a map of flows, which it reads in batches. It needs no closing.
type mapCursor[V any] struct {
	read     batchReader[V]
	position ebpf.MapBatchCursor // of the next batch
	err      error               // why the cursor has stopped before the map's end

	// These hold the present batch.
	keys        []datapathFlowKey
	values      []V
	filled      int // how many flows it has
	taken       int // how many of them next has returned
	isLastBatch bool
}

func newMapCursor[V any](read batchReader[V]) *mapCursor[V] {
	return &mapCursor[V]{read: read, keys: make([]datapathFlowKey, flowBatch), values: make([]V, flowBatch)}
}

// next returns another flow, which is valid until the following call. It fails at the map's end, and after an error.
func (c *mapCursor[V]) next() (key *datapathFlowKey, value *V, ok bool) {
	for c.taken == c.filled {
		if c.isLastBatch || c.err != nil {
			return nil, nil, false
		}
		c.readBatch()
	}
	i := c.taken
	c.taken++
	return &c.keys[i], &c.values[i], true
}

// isAtFirstOfBatch reports whether the flow that next has returned is the first of its batch.
func (c *mapCursor[V]) isAtFirstOfBatch() bool { return c.taken == 1 }

func (c *mapCursor[V]) readBatch() {
	n, err := c.read(&c.position, c.keys, c.values)
	c.isLastBatch = errors.Is(err, ebpf.ErrKeyNotExist)
	if err != nil && !c.isLastBatch {
		c.err = fmt.Errorf("listing the flows: %w", err)
		return
	}
	c.filled = n
	c.taken = 0
}

// all iterates over the remaining flows. If it cannot reach the map's end, it stores the reason in failure. The caller
// has then seen only some of the flows.
func (c *mapCursor[V]) all(failure *error) iter.Seq2[*datapathFlowKey, *V] {
	return func(yield func(*datapathFlowKey, *V) bool) {
		for {
			key, value, ok := c.next()
			if !ok || !yield(key, value) {
				break
			}
		}
		if c.err != nil {
			*failure = c.err
		}
	}
}
