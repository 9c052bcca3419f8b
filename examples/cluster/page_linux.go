package main

import (
	"context"
	"net"
	"net/http"
	"net/http/httputil"
	"os"
	"path/filepath"
)

// A router in a network namespace cannot listen on the machine's loopback address. So it shares its page through
// these files in a folder.
const (
	pageSocket = "page.sock"
	pageSecret = "page.secret"
)

// share serves the page in a folder, until the server is closed.
func (p page) share(dir string) (*http.Server, error) {
	if err := os.WriteFile(filepath.Join(dir, pageSecret), []byte(p.fragment), 0o600); err != nil {
		return nil, err
	}
	ln, err := net.Listen("unix", filepath.Join(dir, pageSocket))
	if err != nil {
		return nil, err
	}
	server := &http.Server{Handler: p.handler}
	go server.Serve(ln)
	return server, nil
}

// page returns the page that the first router shares.
func (c *kernelCluster) page() (page, error) {
	fragment, err := os.ReadFile(filepath.Join(c.pageDir, pageSecret))
	if err != nil {
		return page{}, err
	}
	proxy := &httputil.ReverseProxy{
		// The request keeps its Host header, which the router checks.
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme = "http"
			r.Out.URL.Host = "router"
		},
		Transport: &http.Transport{
			DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
				return new(net.Dialer).DialContext(ctx, "unix", filepath.Join(c.pageDir, pageSocket))
			},
		},
	}
	return page{handler: proxy, fragment: string(fragment)}, nil
}
