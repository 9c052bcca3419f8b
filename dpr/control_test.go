package dpr_test

import (
	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/enginectl"
)

// These compile only if control.go and package enginectl declare the same types and methods.
var (
	_ enginectl.Control  = dpr.Control{}
	_ *enginectl.Options = (*dpr.Options)(nil)
)
