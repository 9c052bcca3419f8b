package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"
)

// result is the summary of a run; its JSON form is part of the command's interface.
type result struct {
	Policy      string       `json:"policy"`
	Net         string       `json:"net"`
	Datapath    string       `json:"datapath,omitempty"` // bpf or userspace; empty in memory
	Hosts       []hostResult `json:"hosts"`
	Requests    int          `json:"requests"`
	Failed      int          `json:"failed"`
	WrongSource int          `json:"wrong_source"`
	LatencyMS   latencies    `json:"latency_ms"`
	Imbalance   float64      `json:"imbalance"`
	// PerSecond is the number of successful requests per second.
	PerSecond float64 `json:"requests_per_second"`
	// Without is the run without carom, with which this one is compared.
	Without *result `json:"without,omitempty"`
	// seconds is the time from the first request to the last response.
	seconds float64
	// latencies are those of all requests.
	latencies []time.Duration
	// firstError says why the first request failed.
	firstError string
}

// hostResult counts connections of one host.
type hostResult struct {
	Name string `json:"name"`
	Addr string `json:"addr"`
	// Clients count Dialled, the host's web server counts Served, and its engine the
	// redirects.
	Dialled       int `json:"dialled"`
	Served        int `json:"served"`
	RedirectedOut int `json:"redirected_out"`
	RedirectedIn  int `json:"redirected_in"`
	// established is the host's own count of open connections, for the live table.
	established int
}

type latencies struct {
	P50 float64 `json:"p50"`
	P99 float64 `json:"p99"`
	Max float64 `json:"max"`
}

// summarize sorts all and returns its percentiles in milliseconds.
func summarize(all []time.Duration) latencies {
	if len(all) == 0 {
		return latencies{}
	}
	slices.Sort(all)
	at := func(p float64) float64 {
		return float64(all[int(p*float64(len(all)-1))].Microseconds()) / 1000
	}
	return latencies{P50: at(0.50), P99: at(0.99), Max: at(1)}
}

// imbalance returns the largest number of served requests divided by the mean.
func imbalance(hosts []hostResult) float64 {
	most, sum := 0, 0
	for _, h := range hosts {
		most = max(most, h.Served)
		sum += h.Served
	}
	if sum == 0 {
		return 0
	}
	return float64(most) * float64(len(hosts)) / float64(sum)
}

// addHost adds the counts of a host.
func (r *result) addHost(h *routerRole, counts routerCounts, served int) {
	r.Hosts = append(r.Hosts, hostResult{
		Name: h.ID, Addr: h.Addr.String(), Served: served,
		RedirectedOut: counts.RedirectedOut, RedirectedIn: counts.RedirectedIn, established: counts.Established,
	})
}

// addClient adds the counts of a client, after those of all hosts.
func (r *result) addClient(m *clientProgress) {
	r.latencies = append(r.latencies, m.Latencies...)
	r.Requests += m.Done
	r.Failed += m.Failed
	r.WrongSource += m.WrongSource
	for i, n := range m.Dialled {
		r.Hosts[i].Dialled += n
	}
	r.seconds = max(r.seconds, m.Seconds)
	r.PerSecond = float64(r.Requests-r.Failed) / max(r.seconds, 1e-3)
	r.firstError = cmp.Or(r.firstError, m.FirstError)
}

// print writes the table and the figures below it.
func (r *result) print(w io.Writer) {
	fmt.Fprintln(w, titles)
	total := max(1, r.Requests)
	redirected := 0
	for _, h := range r.Hosts {
		fmt.Fprintln(w, h.row())
		redirected += h.RedirectedOut
	}
	fmt.Fprintf(w, "\nrequests %d, failed %d, replies from a wrong address %d\n", r.Requests, r.Failed, r.WrongSource)
	r.printFailure(w)
	fmt.Fprintf(w, "redirected %.0f %%, imbalance (max/mean served) %.2f\n", 100*float64(redirected)/float64(total), r.Imbalance)
	fmt.Fprintf(w, "latency p50 %.1f ms, p99 %.1f ms, max %.1f ms\n", r.LatencyMS.P50, r.LatencyMS.P99, r.LatencyMS.Max)
}

func (r *result) printFailure(w io.Writer) {
	if r.firstError != "" {
		fmt.Fprintf(w, "first failure: %s\n", r.firstError)
	}
}

var titles = fmt.Sprintf("%-8s %-16s %8s %8s %8s %8s %12s", "host", "address", "dialled", "served", "out", "in", "established")

func (h *hostResult) row() string {
	return fmt.Sprintf("%-8s %-16s %8d %8d %8d %8d %12d",
		h.Name, h.Addr, h.Dialled, h.Served, h.RedirectedOut, h.RedirectedIn, h.established)
}

// openJSON opens the file for the summary. It returns nil if there is none.
func (o *options) openJSON() (*os.File, error) {
	switch o.JSON {
	case "":
		return nil, nil
	case "-":
		return os.Stdout, nil
	}
	f, err := os.Create(o.JSON)
	if err != nil {
		return nil, fmt.Errorf("-json: %w: give a writable file", err)
	}
	return f, nil
}

// writeJSON writes the summary and closes the file.
func (r *result) writeJSON(to *os.File) error {
	b, err := json.Marshal(r)
	if err != nil {
		return err
	}
	_, err = to.Write(append(b, '\n'))
	return errors.Join(err, to.Close())
}
