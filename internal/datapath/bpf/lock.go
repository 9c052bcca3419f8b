package bpf

import "errors"

// ErrRouterRunning means that another process has the router of this network namespace.
var ErrRouterRunning = errors.New("another router is running on this host")
