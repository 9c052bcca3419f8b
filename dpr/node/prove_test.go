package node

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/loadinfo"
)

func TestClaimsAreBounded(t *testing.T) {
	c, at := newClaims(), addrPorts("192.0.2.2:6080", "192.0.2.3:6080")
	add := func(boot uint64) bool { return c.add(loadinfo.Report{Node: at[0], Boot: boot}, time.Time{}) }
	require.True(t, c.add(loadinfo.Report{}, time.Time{}))
	require.True(t, c.none(), "there is no address to ask")
	for boot := range uint64(maxClaims) {
		require.True(t, add(boot))
	}
	require.True(t, add(0), "it is already pending")
	require.False(t, add(maxClaims))
	require.True(t, c.from(at[0]))
	n := new(stub).node(t)
	n.claims = c
	require.True(t, n.known(at[0].Addr()), "or two new hosts would wait for each other")
	require.False(t, c.from(at[1]))
	first := <-c.added
	c.end(&first.Report)
	require.True(t, add(maxClaims))
}

func TestReportsNeedConfirming(t *testing.T) {
	for name, tt := range map[string]struct {
		boot        uint64
		err         error
		joins, mute bool
	}{
		"confirmed":  {boot: 1, joins: true},
		"replayed":   {boot: 2},
		"unanswered": {boot: 1, err: errors.New("refused"), mute: true},
	} {
		t.Run(name, func(t *testing.T) {
			withPeer(t, func(t *testing.T, n *Node, s *stub) {
				n.prover.ask = func(_ context.Context, _ *loadinfo.Member, _ string, _, answer any) error {
					answer.(*life).Boot = tt.boot
					return tt.err
				}
				report := loadinfo.Report{ID: "c", Boot: 1, Node: addrPorts("192.0.2.3:6080")[0]}
				for range 2 { // the count begins again after it has expired
					for range lostQuestions {
						require.Empty(t, n.claims.muteHosts())
						n.prover.proveOne(t.Context(), &saying{report, time.Now()})
					}
					require.Equal(t, tt.joins, n.board.At(report.Node) == "c")
					require.Equal(t, tt.joins, n.signs.expected("c"))
					require.Equal(t, tt.mute, len(n.claims.muteHosts()) == 1)
					if !tt.joins {
						require.Equal(t, 1, strings.Count(s.logged(), cmp.Or(tt.err, errFormerLife).Error()))
					}
					<-time.After(warnEvery)
				}
			})
		})
	}
}

func TestUnconfirmedReportFromAKnownAddress(t *testing.T) {
	for id, want := range map[string]string{"b": "has not confirmed", "c": `one node address.*\[b c\]`} {
		withPeer(t, func(t *testing.T, n *Node, s *stub) {
			n.prover.proveOne(t.Context(), &saying{Report: loadinfo.Report{ID: id, Node: n.peers["b"].Node}})
			require.Regexp(t, want, s.logged())
		})
	}
}

func TestMuteHostsAreListedOnce(t *testing.T) {
	n := new(stub).node(t)
	for _, id := range []string{"b", "c", "d"} {
		n.failover.recaller.of[id], n.claims.unanswered[id] = query{mute: true}, streak{lostQuestions, time.Now().Add(time.Hour)}
	}
	require.Equal(t, []string{"b", "c", "d"}, n.Status().Mute)
}
