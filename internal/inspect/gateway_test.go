package inspect

import (
	"context"
	"encoding/json"
	"log/slog"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A pairedRouter is one of two idle hosts, a and b, which would take each other over.
type pairedRouter struct {
	Source
	id, peer   string
	isolated   string // the host whose gateway does not answer
	peerIsMute bool
}

func (p pairedRouter) Members() (members []reports.Member) {
	for _, id := range []string{"a", "b"} {
		members = append(members, reports.Member{ID: id, State: reports.Up, Node: netip.MustParseAddrPort("192.0.2.1:6080"), Local: id == p.id})
	}
	return members
}

func (p pairedRouter) Status() status.Status {
	return status.Status{ID: p.id, Members: p.Members(), Survivor: p.peer}
}

func (p pairedRouter) IsIsolated(context.Context) bool { return p.id == p.isolated }

func (p pairedRouter) Call(ctx context.Context, _, _ string, _, response any) error {
	if p.peerIsMute {
		<-ctx.Done()
		return ctx.Err()
	}
	if answers, isGateway := response.(*bool); isGateway {
		p.id = p.peer
		var err error
		*answers, err = p.inspector().current().pingGateway(ctx, struct{}{})
		return err
	}
	return nil
}

func (p pairedRouter) inspector() *Inspector {
	return New(p.id, slog.New(slog.DiscardHandler), func() (Source, error) { return p, nil })
}

func TestPairNeedsTheGatewayOfTheSurvivor(t *testing.T) {
	const cure = "give b a default route through a gateway that answers"
	for name, tt := range map[string]struct {
		isolated   string
		peerIsMute bool
		mayStop    bool
		why        string
	}{
		"both gateways answer":    {mayStop: true},
		"its own does not":        {isolated: "a", mayStop: true},
		"the survivor's does not": {isolated: "b", why: "the default gateway of b does not answer"},
		"the survivor is mute":    {peerIsMute: true, why: "has not said whether its default gateway answers"},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			in := pairedRouter{id: "a", peer: "b", isolated: tt.isolated, peerIsMute: tt.peerIsMute}.inspector()
			get := func(path string) *httptest.ResponseRecorder {
				w := httptest.NewRecorder()
				in.SocketHandler().ServeHTTP(w, httptest.NewRequest("GET", path, nil))
				return w
			}
			var view Host
			require.NoError(t, json.NewDecoder(get("/api/hosts/a").Body).Decode(&view))
			require.Equal(t, tt.mayStop, view.MayStop)
			require.Contains(t, view.Why, tt.why)
			findings := get("/api/doctor").Body.String()
			require.Equal(t, tt.isolated == "b", strings.Contains(findings, cure), findings)
		})
	}
}
