//go:build tinybatches

package batchsize

// Tiny is 1 with the build tag, and 0 without it.
const Tiny = 1
