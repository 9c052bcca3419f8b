package main

import (
	"context"
	"net"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/features"
	"github.com/cilium/ebpf/link"

	"github.com/carom-dpr/carom/loadinfo/sockmeter"
)

// A hooksRole counts sockets, and attaches programs that do nothing where a router attaches its own. No
// datapath can cost local connections less than that.
type hooksRole struct{}

func (hooksRole) play(ctx context.Context) error {
	eth0, err := net.InterfaceByName("eth0")
	if err != nil {
		return err
	}
	const next = -1 // TCX_NEXT
	empty, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SchedCLS, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, next), asm.Return()}})
	if err != nil {
		return err
	}
	defer empty.Close()
	for _, hook := range []ebpf.AttachType{ebpf.AttachTCXIngress, ebpf.AttachTCXEgress} {
		l, err := link.AttachTCX(link.TCXOptions{Interface: eth0.Index, Program: empty, Attach: hook})
		if err != nil {
			return err
		}
		defer l.Close()
	}
	meter, err := sockmeter.Open(sockmeter.Config{Services: []sockmeter.Service{{Name: "web", Port: httpPort}}})
	if err != nil {
		return err
	}
	defer meter.Close()
	say(message{Ready: true})
	return meter.Run(ctx)
}

func lacksTCX() string {
	if version, err := features.LinuxVersionCode(); err != nil || version < 6<<16|6<<8 {
		return "it needs Linux 6.6"
	}
	return ""
}

func setHooks(w *world) error {
	w.target = w.server.Addr4()
	c, err := startRole(w.server.Host, "hooks", role{Hooks: &hooksRole{}, Cgroup: w.server.cgroup})
	if err != nil {
		return err
	}
	w.forwarder = append(w.forwarder, c)
	return c.awaitReady(w.ctx)
}
