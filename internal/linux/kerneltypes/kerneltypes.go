// Package kerneltypes caches the kernel's type information (BTF), which is needed to load BPF programs.
package kerneltypes

import (
	"sync"
	"time"

	"github.com/cilium/ebpf/btf"
)

// ttl is how long the types stay after they were last asked for. Reading them takes longer than loading most
// programs, but keeping them costs 3.5 MB, and as much again for the garbage collector.
const ttl = 2 * time.Second

var (
	mu     sync.Mutex
	cache  *btf.Cache
	expiry *time.Timer
)

// Cache returns a cache for ebpf.CollectionOptions. It may be used by several goroutines at once.
func Cache() *btf.Cache {
	mu.Lock()
	defer mu.Unlock()
	if cache == nil {
		cache = btf.NewCache()
	} else {
		expiry.Stop()
	}
	expiry = time.AfterFunc(ttl, func() {
		mu.Lock()
		defer mu.Unlock()
		cache = nil
	})
	return cache
}
