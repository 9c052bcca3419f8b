//go:build !linux

package command

import "github.com/spf13/cobra"

// kernelCommands returns none, since routers run only on Linux.
func kernelCommands() []*cobra.Command { return nil }
