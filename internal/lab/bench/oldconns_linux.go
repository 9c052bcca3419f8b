package main

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/balance/loadrule"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// The datapaths do more for a request once its connection is older than loadrule.YoungTime. The measurement httpold shows
// what it costs to tell such requests from long polls. wrk cannot keep connections from one measurement to the next, so
// this process is the client.

// oldRequest is long enough to count as a request.
var oldRequest = []byte("GET /" + strings.Repeat("x", 2*loadrule.MaxControlLen) + " HTTP/1.1\r\nHost: bench\r\n\r\n")

// dialOldConns opens the connections of measureOldConns. All testbeds do that first, so that they wait only once.
func (w *testbed) dialOldConns() error {
	for range wrkConnections {
		c, err := w.client.DialContext(w.Context(), "tcp", netip.AddrPortFrom(w.target, httpPort).String())
		if err != nil {
			return err
		}
		w.oldConns = append(w.oldConns, c)
	}
	w.oldFrom = time.Now().Add(loadrule.YoungTime + 2*time.Second) // BPF's clock is coarse.
	return nil
}

func measureOldConns(w *testbed, seconds float64) ([]float64, error) {
	if err := w.Sleep(time.Until(w.oldFrom)); err != nil {
		return nil, err
	}
	start := time.Now()
	end := start.Add(toDuration(seconds))
	var answers atomic.Int64
	var clients sync.WaitGroup
	errs := make([]error, len(w.oldConns))
	for i, c := range w.oldConns {
		clients.Go(func() { errs[i] = askUntil(c, end, &answers) })
	}
	clients.Wait()
	return []float64{float64(answers.Load()) / time.Since(start).Seconds()}, errors.Join(errs...)
}

// askUntil sends one request after another, and counts the answers.
func askUntil(c net.Conn, end time.Time, answers *atomic.Int64) error {
	if err := c.SetDeadline(end.Add(launch.StartTimeout)); err != nil {
		return err
	}
	answer := make([]byte, len(httpResponse))
	for time.Now().Before(end) {
		if _, err := c.Write(oldRequest); err != nil {
			return err
		}
		if _, err := io.ReadFull(c, answer); err != nil {
			return err
		}
		answers.Add(1)
	}
	return nil
}
