package command

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"
	"strings"

	"github.com/carom-dpr/carom/dpr/node"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

// A drainRequest says what a host should stop doing.
type drainRequest struct {
	NoNewFlows  bool `json:"take"` // take new connections
	NoRedirects bool `json:"hand"` // redirect connections to others
	// By is the host that made the request. HTTP clients may leave it empty.
	By string `json:"by"`
}

var drainRPC = rpc[drainRequest, hostView]{path: "/drain", respond: (*router).drain}

// drain makes this host stop doing what the request says, and resume everything else.
func (r *router) drain(ctx context.Context, o drainRequest) (hostView, error) {
	if o.By != "" && !loadinfo.ValidID(o.By) {
		return hostView{}, fmt.Errorf("the request is by %q, which is no valid ID", o.By)
	}
	var what node.Drain
	if o.NoNewFlows {
		what |= node.StopServing
	}
	if o.NoRedirects {
		what |= node.StopRedirecting
	}
	r.node.Drain(what)
	if err := saveDrain(r.initial.socket, what); err != nil {
		r.log.Warn("the next router will not know of this change", "err", err)
	}
	r.log.Info(map[node.Drain]string{
		0:                                       "this host takes connections again",
		node.StopServing:                        "this host takes no new connections",
		node.StopRedirecting:                    "this host redirects no connections",
		node.StopServing | node.StopRedirecting: "this host takes no new connections, and redirects none",
	}[what], "event", "drain", "by", o.By)
	return r.viewSelf(ctx, struct{}{})
}

// drainFile returns where a drain outlives the router. It is beside the socket, usually in /run, so that
// a reboot ends it.
func drainFile(socket string) string { return socket + ".drain" }

func saveDrain(socket string, what node.Drain) error {
	switch {
	case socket == "":
		return nil
	case what != 0:
		return os.WriteFile(drainFile(socket), fmt.Appendln(nil, uint32(what)), 0o644)
	}
	if err := os.Remove(drainFile(socket)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// resumeDrain continues the drain of the last router, if there was one.
func (r *router) resumeDrain() {
	if r.initial.socket == "" {
		return
	}
	text, _ := os.ReadFile(drainFile(r.initial.socket)) // usually there is none
	if what, _ := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 32); what != 0 {
		r.node.Drain(node.Drain(what))
	}
}
