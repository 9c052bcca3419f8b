//go:build !linux

package main

import (
	"context"
	"errors"
)

// roleVariable is never set here.
const roleVariable = "CAROM_BENCH_ROLE"

var errLinux = errors.New("this needs network namespaces, so it runs only on Linux")

func play(context.Context, string) int { return 1 }

func runLab(context.Context, *options) (*report, error) { return nil, errLinux }

func runWeb(context.Context, *options) error { return errLinux }

func runFaults(context.Context, *options) (*report, error) { return nil, errLinux }

func runIdle(context.Context, *options) (*report, error) { return nil, errLinux }

func runInstructions(context.Context, *options) (*report, error) { return nil, errLinux }
