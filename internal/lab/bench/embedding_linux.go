package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/capture"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/raw"
	"github.com/carom-dpr/carom/dpr/tun"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/loadinfo"
)

// commandConfig leaves the policy and the state at their defaults, as an operator would.
const commandConfig = `id: %[1]s
addr: "%[2]v"
weight: %[3]d
peers: ["%[4]v", "%[5]v"]
keys: [{secret: "%[6]s"}]
socket: %[7]s.sock
pin: %[7]s.pin
datapath: userspace
path: link
services:
  - {name: tcp, port: [%[8]d, %[9]d]}
  - {name: udp, protocol: udp, port: %[10]d}
`

// setUpCommand builds the command carom, and runs it on both hosts.
func setUpCommand(w *testbed) error {
	dir, err := w.TempDir()
	if err != nil {
		return err
	}
	program := filepath.Join(dir, "carom")
	build := exec.CommandContext(w.Context(), "go", "build", "-o", program, "github.com/carom-dpr/carom/examples/carom")
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("go build: %w: %s", err, out)
	}
	w.processes = w.Routers
	for i, h := range w.Hosts {
		weight := 100 * i // With 0, the entry host redirects all connections.
		file := filepath.Join(dir, h.Name())
		config := fmt.Appendf(nil, commandConfig, h.Name(), w.addr(h), weight, w.addr(w.entry), w.addr(w.server), clusterKey, file, httpPort, bulkPort, udpPort)
		if err := os.WriteFile(file, config, 0o600); err != nil {
			return err
		}
		if w.Routers[i], err = w.SpawnCommand(h, exec.Command(program, "run", "--config", file)); err != nil {
			return err
		}
	}
	return nil
}

// runBareEngine runs a router that is made of carom's parts, as examples/router is. Its process must end afterwards.
func runBareEngine(ctx context.Context, cfg node.Config) error {
	addrs := []netip.Addr{cfg.Addr}
	policy := cfg.Services[0].Policy
	services := []dpr.Service{
		{Name: "tcp", Port: httpPort, PortEnd: bulkPort, Addrs: addrs, Policy: policy},
		{Name: "udp", Proto: dpr.UDP, Port: udpPort, Addrs: addrs, Policy: policy},
	}
	engine, engineErr := dpr.New(dpr.Config{Services: services})
	network, networkErr := raw.Open()
	device, deviceErr := tun.Open("")
	if err := errors.Join(engineErr, networkErr, deviceErr); err != nil {
		return err
	}
	stack, err := capture.Open(capture.Config{TUN: device, Name: device.Name, Services: services, Logger: cfg.Logger})
	if err != nil {
		return err
	}
	members, err := loadinfo.Join(loadinfo.Config{
		ID: cfg.ID, Addr: cfg.Addr, Keys: cfg.Keys, Peers: cfg.Peers, Live: engine.Live, Logger: cfg.Logger,
		Services: []loadinfo.Service{{Name: "tcp", Addrs: addrs}, {Name: "udp", Addrs: addrs}},
	})
	if err != nil {
		return err
	}
	defer members.Close()
	for _, s := range services {
		go func() {
			for hosts := range members.Watch(ctx, s.Name) {
				if err := engine.Update(s.Name, hosts, time.Now()); err != nil {
					cfg.Logger.Error(err.Error())
				}
			}
		}()
	}
	launch.Ready() // The testbed waits until its connections are redirected.
	router := dpr.Router{Engine: engine, Stack: stack, Network: network}
	return router.Run(ctx)
}
