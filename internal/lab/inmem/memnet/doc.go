// Package memnet tests clusters of nodes in memory, on a simulated clock. It has only tests.
package memnet
