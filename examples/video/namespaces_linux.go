package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"syscall"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
)

// hostVariable is the environment variable with a child process's host number.
const hostVariable = "CAROM_VIDEO_HOST"

func namespacesAvailable() error { return lab.Available() }

// inNamespaces starts each host as a process in its own network namespace.
func inNamespaces(_ []film, dir string) (dial dialer, end func() error, err error) {
	l, err := lab.New(lab.Config{})
	if err != nil {
		return nil, nil, err
	}
	var children []*exec.Cmd
	end = func() error {
		var errs []error
		for _, c := range children {
			c.Process.Signal(syscall.SIGTERM)
		}
		for _, c := range children {
			errs = append(errs, c.Wait())
		}
		return errors.Join(append(errs, l.Close())...)
	}
	viewers, err := l.AddHost("viewers", netip.PrefixFrom(viewersAddr, 24))
	for i := range hosts {
		if err != nil {
			break
		}
		var h *lab.Host
		if h, err = l.AddHost(hostName(i), netip.PrefixFrom(hostAddr(i), 24)); err != nil {
			break
		}
		c := exec.Command("/proc/self/exe", "-films", dir)
		c.Env = append(os.Environ(), hostVariable+"="+strconv.Itoa(i))
		c.Stderr = os.Stderr
		c.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // Ctrl-C must reach only the parent
		if err = h.Start(c); err == nil {
			children = append(children, c)
		}
	}
	if err != nil {
		return nil, nil, errors.Join(err, end())
	}
	return func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
		return viewers.DialContext(ctx, "tcp", to.String())
	}, end, nil
}

// beHost runs a host, if this process is one.
func beHost(films []film) (st bool, err error) {
	text := os.Getenv(hostVariable)
	if text == "" {
		return false, nil
	}
	i, err := strconv.Atoi(text)
	if err != nil {
		return true, fmt.Errorf("%s: %w", hostVariable, err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	s := newSite(i, films)
	cfg := s.config(hostAddr(i), reportAddrs())
	cfg.NoPin = true // the namespaces end with the example
	cfg.Logger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	cfg.Datapath = node.BPF
	if s.node, err = node.Open(cfg); err != nil {
		return true, err
	}
	served := make(chan error, 1)
	go func() {
		served <- s.run(ctx, func(port uint16) (net.Listener, error) { return net.Listen("tcp", fmt.Sprintf(":%d", port)) })
	}()
	return true, errors.Join(s.node.Run(ctx), <-served)
}
