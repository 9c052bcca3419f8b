// Package routine has, below it, how goroutines start, repeat their work and are given up.
package routine
