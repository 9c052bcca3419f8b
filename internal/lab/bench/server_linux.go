package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// The ports of every lab.
const (
	httpPort = 80
	bulkPort = 81 // commands
	udpPort  = 82
)

// A serverRole is the server of the lab: HTTP, bulk transfers, and a sink for datagrams. It does as little
// work as possible, so that measurements show the forwarder.
type serverRole struct {
	Name        byte
	Web         uint16 `json:",omitempty"` // the port of a real web server, which replaces the HTTP server
	UDPSessions bool   `json:",omitempty"` // a udpServer replaces the sink
}

// serverName returns the name of the i-th host's server.
func serverName(i int) byte { return '1' + byte(i) }

// The commands of the bulk server, one byte at the start of a connection.
const (
	cmdName     = 'w' // responds with the server's name
	cmdUpload   = 'u' // reads until the client closes, responds with the number of bytes
	cmdDownload = 'd' // writes until the client closes
	cmdEcho     = 'e' // responds with the server's name, then echoes each byte
	cmdPark     = 'p' // responds with the server's name, and keeps the connection open
	cmdCount    = 'n' // responds with the number of datagrams received

	// These also respond with the server's name first.
	cmdQuietEcho      = 'q' // echoes each byte, and sends no keepalives
	cmdSteadyUpload   = 'U' // reads the output of sendSteadily, echoes the command if it is correct
	cmdSteadyDownload = 'D' // writes with sendSteadily until the client closes
)

type server struct {
	serverRole
	datagrams atomic.Uint64
	parked    parkingLot
}

// Run leaves its sockets to the end of the process.
func (r *serverRole) Run(ctx context.Context) error {
	s := &server{serverRole: *r}
	web, webErr := net.Listen("tcp", fmt.Sprintf(":%d", cmp.Or(r.Web, httpPort)))
	bulk, bulkErr := net.Listen("tcp", fmt.Sprintf(":%d", bulkPort))
	udp, udpErr := net.ListenPacket("udp", fmt.Sprintf(":%d", udpPort))
	if err := errors.Join(webErr, bulkErr, udpErr); err != nil {
		return err
	}
	if r.Web != 0 {
		go http.Serve(web, http.HandlerFunc(s.serveWeb))
	} else {
		go acceptAll(web, serveHTTP)
	}
	go acceptAll(bulk, s.serveBulk)
	if r.UDPSessions {
		go lab.ServeDatagrams(udp, newUDPServer(r.Name).serve)
	} else {
		go s.countDatagrams(udp)
	}
	launch.Ready()
	<-ctx.Done()
	return nil
}

// acceptAll handles connections until the listener is closed. Open connections then end with the process.
func acceptAll(ln net.Listener, handle func(net.Conn)) {
	for {
		c, err := ln.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // for example no free file descriptor
			time.Sleep(time.Millisecond)
			continue
		}
		go func() {
			defer c.Close()
			handle(c)
		}()
	}
}

// The headers that the server heeds. After either, it responds and closes the connection.
const (
	closeHeader = "Connection: close"
	smallHeader = "Transfer: 10 kB" // asks for smallTransfer bytes
)

// smallTransfer is the size of a single download, in bytes.
const smallTransfer = 10_000

var (
	httpBody          = strings.Repeat("x", 1024)
	httpResponse      = keptResponse(httpBody)
	httpCloseResponse = lastResponse(httpBody)
	httpSmallResponse = lastResponse(strings.Repeat("x", smallTransfer))
)

func keptResponse(body string) []byte {
	return fmt.Appendf(nil, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
}

func lastResponse(body string) []byte {
	return fmt.Appendf(nil, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
}

// serveHTTP responds to every request with 1 KiB, unless it has smallHeader.
func serveHTTP(c net.Conn) {
	r := bufio.NewReader(c)
	for {
		var last []byte
		for {
			line, err := r.ReadSlice('\n')
			if err != nil {
				return
			}
			if len(line) <= 2 {
				break
			}
			switch string(bytes.TrimSpace(line)) {
			case closeHeader:
				last = httpCloseResponse
			case smallHeader:
				last = httpSmallResponse
			}
		}
		if last != nil {
			c.Write(last)
			return
		}
		if _, err := c.Write(httpResponse); err != nil {
			return
		}
	}
}

func (s *server) serveBulk(c net.Conn) {
	var cmd [1]byte
	if _, err := io.ReadFull(c, cmd[:]); err != nil {
		return
	}
	switch cmd[0] {
	case cmdName:
		c.Write([]byte{s.Name})
	case cmdUpload:
		n, _ := io.CopyBuffer(onlyWriter{io.Discard}, onlyReader{c}, make([]byte, bulkBuffer))
		c.Write(binary.BigEndian.AppendUint64(nil, uint64(n)))
	case cmdDownload:
		buf := make([]byte, bulkBuffer)
		for {
			if _, err := c.Write(buf); err != nil {
				return
			}
		}
	case cmdEcho:
		c.Write([]byte{s.Name})
		io.Copy(onlyWriter{c}, onlyReader{c})
	case cmdQuietEcho:
		c.(*net.TCPConn).SetKeepAlive(false)
		c.Write([]byte{s.Name})
		io.CopyBuffer(onlyWriter{c}, onlyReader{c}, make([]byte, echoBytes))
	case cmdPark:
		if s.parked.park(c.(*net.TCPConn)) == nil {
			c.Write([]byte{s.Name})
		}
	case cmdCount:
		c.Write(binary.BigEndian.AppendUint64(nil, s.datagrams.Load()))
	case cmdSteadyUpload:
		c.Write([]byte{s.Name})
		if receiveSteadily(c, func() {}) == nil {
			c.Write(cmd[:])
		}
	case cmdSteadyDownload:
		c.Write([]byte{s.Name})
		serveSteadily(c)
	}
}

// bulkBuffer is how much is read or written at once, in bytes.
const bulkBuffer = 256 << 10

// onlyReader and onlyWriter hide the faster methods that io.Copy would use.
type (
	onlyReader struct{ io.Reader }
	onlyWriter struct{ io.Writer }
)

func (s *server) countDatagrams(c net.PacketConn) {
	buf := make([]byte, 2048)
	for {
		if _, _, err := c.ReadFrom(buf); err == nil {
			s.datagrams.Add(1)
		}
	}
}
