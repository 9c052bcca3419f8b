//go:build !linux

package config

import "os/exec"

// startUnprivileged just starts a program, since only Linux has capabilities.
func startUnprivileged(cmd *exec.Cmd) error { return cmd.Start() }
