//go:build !linux

package doctor

func findPrioritySetter() string { return "" }
