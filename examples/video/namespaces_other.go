//go:build !linux

package main

import (
	"context"
	"errors"
)

func namespacesAvailable() error { return errors.New("network namespaces need Linux") }

func inNamespaces(context.Context, setup, []film) (dialer, func() error, error) {
	return nil, nil, namespacesAvailable()
}

func runIfChild() {}
