// Package syserr sorts the errors of system calls, so that callers can ignore the harmless ones.
package syserr

import (
	"errors"
	"slices"
)

// Ignore returns err, or nil if it is one of the harmless errors.
func Ignore(err error, harmless ...error) error {
	if slices.ContainsFunc(harmless, func(h error) bool { return errors.Is(err, h) }) {
		return nil
	}
	return err
}
