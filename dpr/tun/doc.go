// Package tun carries packets between the engine and the host's kernel through a Linux TUN interface. Package
// dpr/capture makes the kernel steer a service's packets into one.
//
// Every packet has a virtio_net_hdr before it. So a TCP GSO packet of 64 KiB, or a checksum left to the hardware,
// passes in one system call, both ways. With one ordinary packet per call a TUN is ten times slower. [Adopt] gives
// that speed to the TUNs of other packages.
//
// On other systems [Open] returns an error.
package tun

import (
	"cmp"
	"errors"
	"io"
	"log/slog"
	"reflect"

	"github.com/carom-dpr/carom/dpr"
)

// Adopt makes a device of a TUN that another package has opened, without packet information (IFF_NO_PI). Call it in
// the TUN's network namespace, while nothing else uses t. Afterwards only t's Close may be used, which closes the
// device, too.
//
// An interface of github.com/songgao/water, or an *os.File, becomes as fast as one from [Open], and keeps its name,
// index and settings. Any other TUN carries one ordinary packet per call, as does one that is persistent or has
// several queues. Then Adopt logs a warning; a nil log means slog.Default().
//
// If a child process has inherited the TUN's descriptor, the interface is made anew, and keeps only its name.
func Adopt(t io.ReadWriteCloser, log *slog.Logger) (dpr.Device, error) {
	if v := reflect.ValueOf(t); t == nil || v.Kind() == reflect.Pointer && v.IsNil() {
		return nil, errors.New("tun: the TUN to adopt is nil: open one first")
	}
	switch i, err := adopt(t); {
	case err == nil:
		return i, nil
	case errors.Is(err, errors.ErrUnsupported):
		cmp.Or(log, slog.Default()).Warn("this TUN cannot have offloads, so transfers through it are about 15 times slower", "why", err)
		return dpr.FromReadWriter(t), nil
	default:
		return nil, err
	}
}

var _ dpr.Device = (*Interface)(nil)
