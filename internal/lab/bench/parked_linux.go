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
	"os/signal"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// Parked connections stay open and silent during a fault, so that the routers' tables are full.

const (
	// parkedPerProcess is how many parked connections one process holds. It is within the usual limits on open files.
	parkedPerProcess = 2000
	// parkedPerAddr stays below half of the ports, beyond which Linux is slow to find a free one.
	parkedPerAddr = 14 * parkedPerProcess
	// firstParkingNumber is the last byte of the first address from which they dial.
	firstParkingNumber = 210
	// checksAtOnce is how many connections a process checks at a time, so that the checks go at the routers' pace. A
	// flood would overflow a TUN's queue, and so would each wave of retransmissions.
	checksAtOnce = 50
	// maxTurn is how long a connection that hangs keeps the next from being checked.
	maxTurn = time.Second
)

// park opens the connections of a role. It divides them among processes, which it returns.
func (c *cluster) park(all parkingRole) (children []*launch.Child, err error) {
	for to := range slices.Chunk(all.To, parkedPerProcess) {
		part := all
		part.To = to
		// The measurements need the ports of the client's first address.
		number := firstParkingNumber + len(children)*parkedPerProcess/parkedPerAddr
		if part.From, err = c.addClientAddr(number); err != nil {
			return nil, err
		}
		child, err := c.Start(c.client, &part)
		if err != nil {
			return nil, err
		}
		children = append(children, child)
	}
	return children, nil
}

// addClientAddr gives the client the address with a number. Only sockets that are bound to that address use it.
func (c *cluster) addClientAddr(number int) (netip.Addr, error) {
	prefix := port(0, number).Addrs[0]
	_, err := c.client.Run(exec.Command("ip", "address", "replace", "dev", "eth0", prefix.String()))
	return prefix.Addr(), err
}

// A parkingRole is a client with parked connections. On SIGUSR1 it exchanges data on each of them, closes them, and
// reports a list of parkedResult.
type parkingRole struct {
	From     netip.Addr
	To       []netip.Addr // for each connection
	Command  byte         // cmdPark, or cmdQuietEcho if the connections will be checked
	Deployed byte         // the name of a server that will close its connections, whose clients then dial again at once
}

func (r *parkingRole) Run(ctx context.Context) error {
	checking, stop := signal.NotifyContext(context.Background(), syscall.SIGUSR1)
	defer stop()
	results := make([]parkedResult, len(r.To))
	turns := make(chan struct{}, checksAtOnce)
	var running sync.WaitGroup
	for i, to := range r.To {
		s, err := r.dial(to)
		if err != nil {
			return fmt.Errorf("parking a connection: %w", err)
		}
		running.Go(func() {
			server, err := r.holdAndCheck(checking, s, turns)
			results[i] = newParkedResult(server, to, err)
		})
	}
	launch.Ready()
	go func() {
		running.Wait()
		launch.Report(results)
	}()
	<-ctx.Done()
	return nil
}

func (r *parkingRole) dial(to netip.Addr) (*session, error) {
	// A port that bind has chosen is lost to the client's other addresses, too. So connect chooses it.
	choosePortLate := lab.EnableOption(unix.IPPROTO_IP, unix.IP_BIND_ADDRESS_NO_PORT)
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: r.From.AsSlice()}, Control: choosePortLate, KeepAlive: -1, Timeout: progressLimit}
	return dialSession(context.Background(), &d, to, r.Command)
}

// holdAndCheck keeps a session silent until checking is done. When its turn comes, it exchanges data and closes the
// session. It returns the name of the last server.
func (r *parkingRole) holdAndCheck(checking context.Context, s *session, turns chan struct{}) (byte, error) {
	err := s.staySilent(checking)
	if err == io.EOF && s.server == r.Deployed {
		s.conn.Close()
		if s, err = r.dial(s.frontend()); err != nil {
			return r.Deployed, err
		}
		err = s.staySilent(checking)
	}
	defer s.conn.Close()
	if err != nil {
		return s.server, err
	}
	turns <- struct{}{}
	endTurn := sync.OnceFunc(func() { <-turns })
	defer endTurn()
	time.AfterFunc(maxTurn, endTurn)
	s.conn.SetDeadline(time.Now().Add(progressLimit))
	err = s.echo()
	// The turn includes the close, whose segments load the routers, too. Its errors do not matter.
	s.conn.SetDeadline(time.Now().Add(maxTurn))
	s.conn.CloseWrite()
	io.Copy(io.Discard, s.conn)
	return s.server, err
}

// staySilent waits until ctx is done. It returns an error as soon as the connection ends or gets data.
func (s *session) staySilent(ctx context.Context) error {
	defer context.AfterFunc(ctx, func() { s.conn.SetReadDeadline(time.Now()) })()
	_, err := s.conn.Read(make([]byte, 1))
	switch {
	case err == nil:
		return errWrongBytes
	case errors.Is(err, os.ErrDeadlineExceeded):
		return nil
	}
	return err
}

// A parkedResult says how a parked connection has ended, in a form that a child process can print.
type parkedResult struct {
	Server   byte
	Frontend netip.Addr
	Error    string `json:",omitempty"`
}

func newParkedResult(server byte, frontend netip.Addr, err error) parkedResult {
	r := parkedResult{Server: server, Frontend: frontend}
	if err != nil {
		r.Error = rootCause(err).Error()
	}
	return r
}

// err restores the error, as far as countSessions tells errors apart.
func (r parkedResult) err() error {
	if r.Error == "" {
		return nil
	}
	for _, known := range []error{errWrongBytes, os.ErrDeadlineExceeded, syscall.ECONNRESET, syscall.EPIPE} {
		if r.Error == known.Error() {
			return known
		}
	}
	return errors.New(r.Error)
}

// A parkingLot keeps the connections of cmdPark. It hands them to child processes, which end with the server.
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
