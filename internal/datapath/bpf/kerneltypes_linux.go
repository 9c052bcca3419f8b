package bpf

import (
	"sync"
	"time"

	"github.com/cilium/ebpf/btf"
)

// kernelTypes caches the kernel's type information (BTF), which is needed to load the programs.
var kernelTypes typeCache

// typesTTL is how long the types stay after they were last asked for. Reading them takes longer than loading most
// programs, but keeping them costs 3.5 MB, and as much again for the garbage collector.
const typesTTL = 2 * time.Second

// A typeCache is a [btf.Cache] that is dropped when it is not used.
type typeCache struct {
	mu     sync.Mutex
	cache  *btf.Cache
	expiry *time.Timer
}

// get returns a cache for ebpf.CollectionOptions. It may be used by several goroutines at once.
func (c *typeCache) get() *btf.Cache {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cache == nil {
		c.cache = btf.NewCache()
	} else {
		c.expiry.Stop()
	}
	c.expiry = time.AfterFunc(typesTTL, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.cache = nil
	})
	return c.cache
}
