package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
)

// A measurement runs in a testbed, and returns a value for each of its rows.
type measurement struct {
	name string
	rows []string
	run  func(w *testbed, seconds float64) ([]float64, error)
	udp  bool
	wrk  bool // needs the program wrk
	// onRequest says that the measurement runs only if -only names it.
	onRequest bool
}

// The rows of the table.
const (
	rowUpload      = "TCP upload, Gbit/s"
	rowDownload    = "TCP download, Gbit/s"
	rowUpload1G    = "TCP upload at 1 Gbit/s, Gbit/s"
	rowUploadCPU   = "TCP upload at 1 Gbit/s, CPU s per GB"
	rowUDP         = "UDP, 64 bytes, kpps"
	rowHTTP        = "HTTP, keep-alive, requests/s"
	rowHTTPErrors  = "HTTP, keep-alive, errors per 1,000 requests"
	rowHTTPCPU     = "CPU s per 1,000 keep-alive requests"
	rowHTTPConn    = "HTTP, one connection per request, requests/s"
	rowConnErrors  = "HTTP, one connection per request, errors per 1,000"
	rowConnCPU     = "CPU s per 1,000 connections"
	rowSmall       = "download of 10 kB, a connection each, transfers/s"
	rowSmallErrors = "download of 10 kB, errors per 1,000"
	rowSmallCPU    = "CPU s per 1,000 downloads of 10 kB"
	rowP50         = "round trip of a byte, p50, µs"
	rowP99         = "round trip of a byte, p99, µs"
)

// streams is the number of connections of a bulk transfer.
const streams = 4

// gigabit is a link of 1 Gbit/s, in bytes a second.
const gigabit = 125_000_000

var measurements = []measurement{
	{name: "upload", rows: []string{rowUpload}, run: measureTransfer("upload")},
	{name: "download", rows: []string{rowDownload}, run: measureTransfer("download")},
	{name: "upload1g", rows: []string{rowUpload1G, rowUploadCPU}, run: measureGigabit},
	{name: "udp", rows: []string{rowUDP}, run: measureUDP, udp: true},
	{name: "http", rows: []string{rowHTTP, rowHTTPErrors, rowHTTPCPU}, run: measureHTTP(), wrk: true},
	{name: "conn", rows: []string{rowHTTPConn, rowConnErrors, rowConnCPU}, run: measureHTTP(closeHeader), wrk: true},
	{name: "10kb", rows: []string{rowSmall, rowSmallErrors, rowSmallCPU}, run: measureHTTP(smallHeader), wrk: true, onRequest: true},
	{name: "latency", rows: []string{rowP50, rowP99}, run: measureLatency},
}

// runClient runs a client against the testbed's target.
func (w *testbed) runClient(r clientRole) (result clientResult, err error) {
	r.To = w.target.String()
	_, err = w.Run(w.client, &r, &result)
	return result, err
}

func (r clientResult) gigabits() float64 { return float64(r.Bytes) * 8 / 1e9 / r.Seconds }

func measureTransfer(direction string) func(*testbed, float64) ([]float64, error) {
	return func(w *testbed, seconds float64) ([]float64, error) {
		sum, err := w.runClient(clientRole{Action: direction, Conns: streams, Seconds: seconds})
		return []float64{sum.gigabits()}, err
	}
}

// measureGigabit measures an upload over a link of 1 Gbit/s, and the processor time of the whole machine,
// including client and server.
func measureGigabit(w *testbed, seconds float64) (values []float64, err error) {
	defer func() { err = errors.Join(err, w.changeLimits((*netlink.Handle).QdiscDel)) }()
	if err := w.changeLimits((*netlink.Handle).QdiscAdd); err != nil {
		return nil, fmt.Errorf("tbf: %w", err)
	}
	before, err := machineCPU()
	if err != nil {
		return nil, err
	}
	sum, err := w.runClient(clientRole{Action: "upload", Conns: streams, Seconds: seconds})
	if err != nil {
		return nil, err
	}
	after, err := machineCPU()
	return []float64{sum.gigabits(), (after - before) / (float64(sum.Bytes) / 1e9)}, err
}

// measureUDP sends as many datagrams as one core can, and counts how many arrive.
func measureUDP(w *testbed, seconds float64) ([]float64, error) {
	count := func() (uint64, error) {
		b, err := w.callServer(w.serving, w.serving.Addr4(), cmdCount, 8)
		if err != nil {
			return 0, err
		}
		return binary.BigEndian.Uint64(b), nil
	}
	before, err := count()
	if err != nil {
		return nil, err
	}
	sum, err := w.runClient(clientRole{Action: "udp", Seconds: seconds})
	if err != nil {
		return nil, err
	}
	after, err := count()
	return []float64{float64(after-before) / sum.Seconds / 1000}, err
}

// wrkConnections is the number of connections that wrk keeps open.
const wrkConnections = 64

// A wrkResult is the result of wrk: requests a second, all requests, and the connections that failed, broke
// or timed out.
type wrkResult struct{ rate, requests, errors float64 }

func (s *wrkResult) perThousand() float64 { return 1000 * s.errors / s.requests }

var (
	wrkRate     = regexp.MustCompile(`Requests/sec:\s+([0-9.]+)`)
	wrkRequests = regexp.MustCompile(`([0-9]+) requests in`)
	wrkErrors   = regexp.MustCompile(`Socket errors: connect ([0-9]+), read ([0-9]+), write ([0-9]+), timeout ([0-9]+)`)
)

// runWrk runs wrk against the testbed's target.
func (w *testbed) runWrk(seconds float64, headers ...string) (*wrkResult, error) {
	result, err := w.wrk(fmt.Sprintf("http://%v/", netip.AddrPortFrom(w.target, httpPort)), wrkConnections, seconds, headers...)
	if err != nil {
		return nil, err
	}
	w.wrkRequests += result.requests
	w.wrkErrors += result.errors
	return result, nil
}

// wrk runs the program wrk on the client.
func (c *cluster) wrk(url string, connections int, seconds float64, headers ...string) (*wrkResult, error) {
	whole := strconv.Itoa(int(seconds) + 1)
	args := []string{"-t1", "-c" + strconv.Itoa(connections), "-d" + whole + "s"}
	for _, h := range headers {
		args = append(args, "-H", h)
	}
	cmd := exec.CommandContext(c.Context(), "wrk", append(args, url)...)
	wrk, err := c.client.Spawn(cmd)
	if err != nil {
		return nil, err
	}
	// wrk takes whole seconds only, but it also prints its results if it is interrupted.
	defer time.AfterFunc(toDuration(seconds), func() { wrk.Signal(syscall.SIGINT) }).Stop()
	if err := wrk.Wait(); err != nil {
		return nil, err
	}
	return parseWrk(wrk.Output())
}

// parseWrk parses the output of wrk, which mentions errors only if there are any.
func parseWrk(out string) (*wrkResult, error) {
	sumOf := func(expr *regexp.Regexp) (sum float64) {
		match := expr.FindStringSubmatch(out)
		for i := 1; i < len(match); i++ {
			n, _ := strconv.ParseFloat(match[i], 64) // only numbers match
			sum += n
		}
		return sum
	}
	s := &wrkResult{rate: sumOf(wrkRate), requests: sumOf(wrkRequests), errors: sumOf(wrkErrors)}
	if s.rate == 0 || s.requests == 0 {
		return nil, fmt.Errorf("wrk: no request succeeded: %s", out)
	}
	return s, nil
}

// measureHTTP measures the rate of requests with some headers. It also returns the errors and the processor time
// of the whole machine, both for 1,000 requests.
func measureHTTP(headers ...string) func(*testbed, float64) ([]float64, error) {
	return func(w *testbed, seconds float64) ([]float64, error) {
		before, err := machineCPU()
		if err != nil {
			return nil, err
		}
		s, err := w.runWrk(seconds, headers...)
		if err != nil {
			return nil, err
		}
		after, err := machineCPU()
		return []float64{s.rate, s.perThousand(), (after - before) / (s.requests / 1000)}, err
	}
}

func measureLatency(w *testbed, seconds float64) ([]float64, error) {
	sum, err := w.runClient(clientRole{Action: "echo", Conns: 1, Seconds: seconds})
	if err != nil {
		return nil, err
	}
	micros := func(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1000 }
	return []float64{micros(sum.RTT[0]), micros(sum.RTT[1])}, nil
}

// idleConnections is the number of idle connections while memory is measured.
const idleConnections = 2000

// measurePerConnection returns for each router what an idle connection adds to its BPF maps.
func (w *testbed) measurePerConnection() (each []float64, err error) {
	before := extract(pidsOf(w.processes), mapBytes)
	to := slices.Repeat([]netip.Addr{w.target}, idleConnections)
	client, err := w.Start(w.client, &parkingRole{From: w.client.Addr4(), To: to, Command: cmdQuietEcho})
	if err != nil {
		return nil, err
	}
	for i, after := range extract(pidsOf(w.processes), mapBytes) {
		each = append(each, (after-before[i])/idleConnections)
	}
	return each, w.Stop(client, syscall.SIGTERM)
}
