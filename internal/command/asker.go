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

// errUnasked marks errors where no router answered.
var errUnasked = errors.New("the router cannot be reached")

// An asker sends requests to the router on this host.
type asker struct {
	socket string
	http   *http.Client
}

func newAsker(socket string) *asker {
	return &asker{socket, &http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
	}}}
}

// open sends a request and returns the body of a successful answer. The caller closes it.
func (c *asker) open(ctx context.Context, method, path string, body any) (io.ReadCloser, error) {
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
		return nil, c.unasked(err)
	}
	if res.StatusCode == http.StatusOK {
		return res.Body, nil
	}
	defer res.Body.Close()
	var said struct{ Error string }
	if err := json.NewDecoder(res.Body).Decode(&said); err != nil || said.Error == "" {
		return nil, fmt.Errorf("%w: %s returns %s: the router may be a different version from this program: restart it", errUnasked, path, res.Status)
	}
	if res.StatusCode == http.StatusBadRequest || res.StatusCode == http.StatusNotFound {
		return nil, fmt.Errorf("%w: %s", errUsage, said.Error)
	}
	return nil, errors.New(said.Error)
}

// unasked adds advice to a socket error.
func (c *asker) unasked(err error) error {
	switch {
	case errors.Is(err, os.ErrNotExist), errors.Is(err, syscall.ECONNREFUSED):
		return fmt.Errorf("%w: no router listens on the socket %s: start it, or name its socket with --socket", errUnasked, c.socket)
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("%w: only root and the router's group may open %s: use sudo, or join that group", errUnasked, c.socket)
	}
	return fmt.Errorf("%w: %w", errUnasked, err)
}

// do sends a request, and decodes the answer.
func (c *asker) do(ctx context.Context, method, path string, body, answer any) error {
	in, err := c.open(ctx, method, path, body)
	if err != nil {
		return err
	}
	defer in.Close()
	if err := json.NewDecoder(in).Decode(answer); err != nil {
		return fmt.Errorf("%w: %s: the answer was cut short: %w", errUnasked, path, err)
	}
	return nil
}
