package command

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"syscall"
)

// errUnreachable marks errors where no router responded.
var errUnreachable = errors.New("the router cannot be reached")

// An apiClient sends requests to the router on this host.
type apiClient struct {
	socket string
	http   *http.Client
}

func newAPIClient(socket string) *apiClient {
	return &apiClient{socket, &http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
	}}}
}

// open sends a request and returns the body of a successful response. The caller closes it.
func (c *apiClient) open(ctx context.Context, method, path string, body any) (io.ReadCloser, error) {
	text, err := json.Marshal(body)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, method, "http://carom"+path, bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	res, err := c.http.Do(req)
	if err != nil {
		return nil, c.explainDialError(err)
	}
	if res.StatusCode == http.StatusOK {
		return res.Body, nil
	}
	defer res.Body.Close()
	var failure struct{ Error string }
	if err := json.NewDecoder(res.Body).Decode(&failure); err != nil || failure.Error == "" {
		return nil, fmt.Errorf("%w: %s returns %s: the router may be a different version from this program: restart it", errUnreachable, path, res.Status)
	}
	if res.StatusCode == http.StatusBadRequest || res.StatusCode == http.StatusNotFound {
		return nil, fmt.Errorf("%w: %s", errUsage, failure.Error)
	}
	return nil, errors.New(failure.Error)
}

// explainDialError adds advice to a socket error.
func (c *apiClient) explainDialError(err error) error {
	switch {
	case errors.Is(err, os.ErrNotExist), errors.Is(err, syscall.ECONNREFUSED):
		return fmt.Errorf("%w: no router listens on the socket %s: start it, or name its socket with --socket; "+
			"a router that is embedded in another program has no socket: that program can get its status (Node.Status)", errUnreachable, c.socket)
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("%w: only root and the router's group may open %s: use sudo, or join that group", errUnreachable, c.socket)
	}
	return fmt.Errorf("%w: %w", errUnreachable, err)
}

// do sends a request, and decodes the response.
func (c *apiClient) do(ctx context.Context, method, path string, body, response any) error {
	in, err := c.open(ctx, method, path, body)
	if err != nil {
		return err
	}
	defer in.Close()
	if err := json.NewDecoder(in).Decode(response); err != nil {
		return fmt.Errorf("%w: %s: the response was cut short: %w", errUnreachable, path, err)
	}
	return nil
}
