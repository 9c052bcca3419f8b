package node

import (
	"fmt"
	"net"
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
type otherMachine struct{ Machine }

func (m otherMachine) openRouter(cfg Config) (*router, error) {
	parts, err := m.OpenParts(cfg)
	if err != nil {
		return nil, err
	}
	if cfg.BeforeAttach != nil {
		if err := cfg.BeforeAttach(); err != nil {
			parts.close()
			return nil, err
		}
	}
	return newRouter(cfg, parts)
}
