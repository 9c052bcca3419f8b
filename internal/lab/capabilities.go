//go:build linux

package lab

import (
	"errors"

	"golang.org/x/sys/unix"
)

// LimitCapabilities takes from this thread, which must be locked, all effective capabilities but those in keep. That has a
// bit for each, such as 1<<unix.CAP_NET_RAW.
func LimitCapabilities(keep uint64) (restore func() error, err error) {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var all [2]unix.CapUserData
	if err := unix.Capget(&header, &all[0]); err != nil {
		return nil, err
	}
	few := all
	few[0].Effective &= uint32(keep)
	few[1].Effective &= uint32(keep >> 32)
	return func() error { return unix.Capset(&header, &all[0]) }, unix.Capset(&header, &few[0])
}

// DoWithCapabilities is [Host.Do] on a thread that has only some capabilities; see [LimitCapabilities].
func (h *Host) DoWithCapabilities(keep uint64, f func() error) error {
	return h.Do(func() error {
		restore, err := LimitCapabilities(keep)
		if err != nil {
			return err
		}
		return errors.Join(f(), restore())
	})
}
