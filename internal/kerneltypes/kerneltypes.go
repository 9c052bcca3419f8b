// Package kerneltypes caches the kernel's type information (BTF), which is needed to load BPF programs.
package kerneltypes

import "github.com/cilium/ebpf/btf"

// Cache is for ebpf.CollectionOptions. Reading the types takes longer than loading most programs, and
// keeping them costs 3.5 MB. It may be used by several goroutines at once.
var Cache = btf.NewCache()
