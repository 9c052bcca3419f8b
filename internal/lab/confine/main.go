//go:build linux

// Confine runs a command as if on another kind of machine. Run it as root:
//
//	go build -o /tmp/confine ./internal/lab/confine
//	go test -exec "/tmp/confine docker" work
//
// With "docker", the command is like root in a container of "docker run". It has Docker's default capabilities, and is
// refused the system calls for namespaces, mounts and BPF. With "no-ipv6", it can open no socket for IPv6.
package main

import (
	"log"
	"os"
	"os/exec"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

// A place is a kind of machine.
type place struct {
	refusals []lab.Refusal
	wrapper  []string // the command that runs the given one
}

var places = map[string]place{
	"docker": {
		refusals: []lab.Refusal{
			{Call: unix.SYS_UNSHARE, Err: unix.EPERM},
			{Call: unix.SYS_SETNS, Err: unix.EPERM},
			{Call: unix.SYS_MOUNT, Err: unix.EPERM},
			{Call: unix.SYS_BPF, Err: unix.EPERM},
		},
		wrapper: []string{"setpriv", "--bounding-set", "-all,+audit_write,+chown,+dac_override,+fowner,+fsetid,+kill,+mknod," +
			"+net_bind_service,+net_raw,+setfcap,+setgid,+setpcap,+setuid,+sys_chroot", "--"},
	},
	"no-ipv6": {refusals: []lab.Refusal{lab.NoSockets(unix.AF_INET6)}},
}

func main() {
	const usage = "usage: confine docker|no-ipv6 COMMAND..."
	log.SetFlags(0)
	if len(os.Args) < 3 {
		log.Fatal(usage)
	}
	p, known := places[os.Args[1]]
	if !known {
		log.Fatal(usage)
	}
	command := slices.Concat(p.wrapper, os.Args[2:])
	path, err := exec.LookPath(command[0])
	if err != nil {
		log.Fatal(err)
	}
	if err := lab.Refuse(p.refusals...); err != nil {
		log.Fatal(err)
	}
	log.Fatal(unix.Exec(path, command, os.Environ()))
}
