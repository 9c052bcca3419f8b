package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/capture"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/raw"
	"github.com/carom-dpr/carom/dpr/tun"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/loadinfo"
)

// commandConfig leaves the policy and the state at their defaults, as an operator would.
const commandConfig = `id: %[1]s
addr: "%[2]v"
peers: ["%[3]s"]
keys: [{secret: "%[4]s"}]
socket: %[5]s
pin: %[6]s
datapath: %[7]s
services:
  - {name: tcp, port: [%[8]d, %[9]d]}
  - {name: udp, protocol: udp, port: %[10]d}
`

// commandExample is the folder of the command carom, among the examples.
const commandExample = "carom"

// buildExample builds a program of the folder examples into dir, and returns its file.
func buildExample(ctx context.Context, dir, name string) (string, error) {
	program := filepath.Join(dir, name)
	build := exec.CommandContext(ctx, "go", "build", "-o", program, "github.com/carom-dpr/carom/examples/"+name)
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("go build: %w: %s", err, out)
	}
	return program, nil
}

// startCommands runs the command carom on each host, and waits until all reach each other. Of a host's role, it heeds the
// ID, Addr, Peers and Userspace.
func (c *cluster) startCommands(program string, role func(i int) *nodeRole) error {
	dir, err := c.TempDir()
	if err != nil {
		return err
	}
	socket := func(i int) string { return filepath.Join(dir, c.Hosts[i].Name()+".sock") }
	for i, h := range c.Hosts {
		r := role(i)
		datapath := "userspace"
		pins := dir
		if r.Userspace == nil {
			datapath = "bpf"
			if pins, err = c.BPFDir(); err != nil {
				return err
			}
		}
		var peers []string
		for _, p := range r.Peers {
			peers = append(peers, p.Addr().String())
		}
		file := filepath.Join(dir, h.Name())
		config := fmt.Appendf(nil, commandConfig, r.ID, r.Addr, strings.Join(peers, `", "`), clusterKey,
			socket(i), filepath.Join(pins, h.Name()+"-pin"), datapath, httpPort, bulkPort, udpPort)
		if err := os.WriteFile(file, config, 0o600); err != nil {
			return err
		}
		if c.Routers[i], err = c.SpawnCommand(h, exec.Command(program, "run", "--config", file)); err != nil {
			return err
		}
	}
	return c.Await(launch.StartTimeout, func() error {
		out, err := c.Hosts[0].Run(exec.Command(program, "status", "--json", "--socket", socket(0)))
		if err != nil {
			return err
		}
		var status inspect.Cluster
		if err := json.Unmarshal([]byte(out), &status); err != nil {
			return err
		}
		if n := len(c.Hosts); countPaths(&status, role(0).Userspace) < n*(n-1) {
			return fmt.Errorf("not all routers reach each other: %s", out)
		}
		return nil
	})
}

// countPaths returns how many peers all hosts reach together. In user space, only the mode that is to be measured counts.
func countPaths(status *inspect.Cluster, u *userspaceRouter) (n int) {
	isWanted := func(p inspect.Path) bool {
		hasWantedMode := u == nil || p.Mode == u.Mode.String()
		return p.OK && hasWantedMode
	}
	for _, h := range status.Hosts {
		for _, paths := range h.Paths {
			if slices.ContainsFunc(paths, isWanted) {
				n++
			}
		}
	}
	return n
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
