//go:build !linux

package main

import (
	"context"
	"errors"
)

var errLinux = errors.New("this needs network namespaces, so it runs only on Linux")

func runIfChild() {}

func eventNames() string { return "none, since they need Linux" }

func runLab(context.Context, *options) (*report, error) { return nil, errLinux }

func runLinks(context.Context, *options) (*report, error) { return nil, errLinux }

func runPolicy(context.Context, *options) (*report, error) { return nil, errLinux }

func runCalls(context.Context, *options) (*report, error) { return nil, errLinux }

func runWeb(context.Context, *options) error { return errLinux }

func runFaults(context.Context, *options) (*report, error) { return nil, errLinux }

func runMillion(context.Context, *options) (*report, error) { return nil, errLinux }

func runIdle(context.Context, *options) (*report, error) { return nil, errLinux }

func runBindings(context.Context, *options) (*report, error) { return nil, errLinux }

func runInstructions(context.Context, *options) (*report, error) { return nil, errLinux }

func runMemory(context.Context, *options) (*report, error) { return nil, errLinux }
