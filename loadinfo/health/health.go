// Package health has checks of whether a host's own servers respond, for the services of package dpr/node.
//
// Each host checks its own services and reports the result. Peers send no new connections to a service that
// its host reports as unhealthy. As with HAProxy's rise and fall, the verdict changes only after several equal
// results in a row, so one lost packet does not make a service unhealthy; see [Schedule].
package health

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"time"
)

// A Check tests a server once. It returns nil if the server responds correctly, and must return when the
// context is done. It is called again only after it has returned.
type Check func(ctx context.Context) error

// TCP returns a check that connects to an address, such as 127.0.0.1:80, and closes the
// connection.
func TCP(addr string) Check {
	return func(ctx context.Context) error {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil {
			return err
		}
		return conn.Close()
	}
}

// TLS returns a check that connects to an address, completes a TLS handshake, and closes the
// connection. A nil configuration verifies the certificate as package tls does by default.
func TLS(addr string, config *tls.Config) Check {
	return func(ctx context.Context) error {
		dialer := tls.Dialer{Config: config}
		conn, err := dialer.DialContext(ctx, "tcp", addr)
		if err != nil {
			return err
		}
		_ = conn.Close() // the server may have hung up already
		return nil
	}
}

// maxBody is how much of a response is read, in bytes.
const maxBody = 64 << 10

// HTTPOptions are the details of an HTTP check. Zero fields take the defaults stated.
type HTTPOptions struct {
	// Statuses are those of a healthy server. The default is 200 to 399.
	Statuses []int
	// Host is the Host header. The default is the URL's.
	Host string
	// TLS is for a URL with https. Nil verifies the certificate as package tls does by default.
	TLS *tls.Config
}

// HTTP returns a check that requests a URL with GET, each time on a new connection, as a new
// client would. Redirects are not followed. It keeps the options, so do not change them.
func HTTP(url string, o HTTPOptions) Check {
	client := &http.Client{
		Transport:     &http.Transport{DisableKeepAlives: true, TLSClientConfig: o.TLS},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	return func(ctx context.Context) error {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return err
		}
		req.Host = cmp.Or(o.Host, req.Host)
		req.Header.Set("User-Agent", "carom-health")
		resp, err := client.Do(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if _, err := io.Copy(io.Discard, io.LimitReader(resp.Body, maxBody)); err != nil {
			return err
		}
		ok := resp.StatusCode >= 200 && resp.StatusCode <= 399
		if len(o.Statuses) > 0 {
			ok = slices.Contains(o.Statuses, resp.StatusCode)
		}
		if !ok {
			return fmt.Errorf("status %s", resp.Status)
		}
		return nil
	}
}

// A Schedule says how often a server is checked, and when the verdict changes. Fields that are
// not positive take the defaults stated.
type Schedule struct {
	// Interval is the time from the end of a check to the next, give or take a tenth; 0 means 1 s.
	// A server that has just become unhealthy is checked more often until it passes once, unless its checks time out:
	// at first every 10 ms, and then after an eighth of its outage. Slow checks get a tenth of the time on average.
	Interval time.Duration
	// Timeout limits each check; 0 means half the interval. A node's default check only asks the kernel, and has no limit.
	Timeout time.Duration
	// Fall is how many checks in a row must fail before the service is unhealthy; 0 means 3. The very first check
	// decides at once.
	Fall int
	// Rise is how many checks in a row must succeed before the service is healthy again; 0 means 2.
	Rise int
}
