//go:build !linux

package main

import (
	"context"
	"errors"
)

var errLinux = errors.New("network namespaces need Linux")

func kernelAvailable() error { return errLinux }

func newKernelCluster(context.Context, options) (cluster, error) { return nil, errLinux }

func runIfChild() {}
