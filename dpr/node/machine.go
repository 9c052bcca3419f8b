package node

import (
	"fmt"
	"net"

	"github.com/carom-dpr/carom/internal/platform"
)

// A machine is what a node runs on.
type machine interface {
	openRouter(Config) (*router, error)
	Listen(port uint16) (net.Listener, error)
	ListenPacket(port uint16) (net.PacketConn, error)
}

// thisMachine is the operating system.
type thisMachine struct {
	host string // the address at which it listens; empty for all
}

func (thisMachine) openRouter(cfg Config) (*router, error) { return openRouter(cfg) }

func (m thisMachine) Listen(port uint16) (net.Listener, error) {
	return net.Listen("tcp", net.JoinHostPort(m.host, fmt.Sprint(port)))
}

func (m thisMachine) ListenPacket(port uint16) (net.PacketConn, error) {
	return net.ListenPacket("udp", net.JoinHostPort(m.host, fmt.Sprint(port)))
}

// An otherMachine runs routers on the parts that a Machine opens.
type otherMachine struct{ platform.Machine }

func (m otherMachine) openRouter(cfg Config) (*router, error) {
	opened, err := m.OpenParts(platform.Config{
		Keys:         cfg.Keys,
		TunnelPort:   cfg.TunnelPort,
		ReportPort:   cfg.ReportPort,
		HasTransport: cfg.Transport != nil,
	})
	if err != nil {
		return nil, err
	}
	parts := routerParts{
		Device:   opened.Device,
		Replies:  opened.Replies,
		Tunnel:   opened.Tunnel,
		Reports:  opened.Reports,
		Listener: opened.Listener,
		Dial:     opened.Dial,
		system:   system{Datapath: opened.Datapath, Network: opened.Network},
	}
	if cfg.BeforeAttach != nil {
		if err := cfg.BeforeAttach(); err != nil {
			parts.close()
			return nil, err
		}
	}
	return newRouter(cfg, parts)
}
