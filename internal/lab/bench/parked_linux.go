package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/lab/launch"
)

// Parked connections stay open and silent while the lab measures others, so that the forwarders' tables are full.

// parkedPerProcess is how many parked connections one process holds. It is within the usual limits on open files.
const parkedPerProcess = 2000

// parkConnections opens at least n connections, which last as long as the testbed.
func (w *testbed) parkConnections(n int) error {
	const firstPort, portsPerAddr = 2000, 25 * parkedPerProcess
	for made := 0; made < n; made += parkedPerProcess {
		from := port(0, 210+made/portsPerAddr).Addrs[0] // The measurements need the ports of the client's first address.
		if _, err := w.client.Run(exec.Command("ip", "address", "replace", from.String(), "dev", "eth0")); err != nil {
			return err
		}
		first := netip.AddrPortFrom(from.Addr(), uint16(firstPort+made%portsPerAddr))
		if _, err := w.Start(w.client, &parkingRole{First: first, To: w.target, Server: w.servingName()}); err != nil {
			return err
		}
	}
	return nil
}

// A parkingRole is a client with parkedPerProcess connections, from consecutive ports.
type parkingRole struct {
	First  netip.AddrPort
	To     netip.Addr
	Server byte // the name of the server that has to accept them
}

func (r *parkingRole) Run(ctx context.Context) error {
	for i := range uint16(parkedPerProcess) {
		from := netip.AddrPortFrom(r.First.Addr(), r.First.Port()+i)
		d := net.Dialer{LocalAddr: net.TCPAddrFromAddrPort(from), KeepAlive: -1}
		c, err := d.DialContext(ctx, "tcp", netip.AddrPortFrom(r.To, bulkPort).String())
		if err != nil {
			return err
		}
		defer c.Close()
		c.SetDeadline(time.Now().Add(launch.StartTimeout))
		b := []byte{cmdPark}
		c.Write(b)
		if _, err := io.ReadFull(c, b); err != nil || b[0] != r.Server {
			return fmt.Errorf("parking a connection: error %v, response %q", err, b)
		}
	}
	launch.Ready()
	<-ctx.Done()
	return nil
}

// A parkingLot keeps a server's parked connections. It hands them to child processes, which end with the server.
type parkingLot struct {
	mu     sync.Mutex
	files  []*os.File
	inputs []io.Closer // of the children, which wait until these are closed
}

// park keeps a connection open after the caller has closed it.
func (p *parkingLot) park(c *net.TCPConn) error {
	file, err := c.File()
	if err = errors.Join(err, c.SetKeepAlive(false)); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.files = append(p.files, file)
	if len(p.files) < parkedPerProcess {
		return nil
	}
	child := exec.Command("cat")
	child.ExtraFiles = p.files
	input, err := child.StdinPipe()
	if err != nil {
		return err
	}
	p.inputs = append(p.inputs, input)
	err = child.Start()
	for _, f := range p.files {
		f.Close()
	}
	p.files = nil
	return err
}
