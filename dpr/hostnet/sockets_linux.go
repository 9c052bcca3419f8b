package hostnet

import (
	"errors"
	"net/netip"

	"github.com/carom-dpr/carom/internal/conntrack"
	"github.com/carom-dpr/carom/internal/sockdiag"
	"github.com/carom-dpr/carom/internal/tracking"
)

// A socketTable finds this host's TCP connections by their inner ends: in the kernel's sockets, or, for
// containers, in connection tracking.
type socketTable struct {
	diag    *sockdiag.Socket
	tracked *conntrack.Socket // nil without connection tracking
}

func openSocketTable() (*socketTable, error) {
	diag, err := sockdiag.Open()
	if err != nil {
		return nil, err
	}
	tracked, _ := conntrack.Open() // without tracking no port leads to a container
	return &socketTable{diag, tracked}, nil
}

func (t *socketTable) close() error {
	if t.tracked == nil {
		return t.diag.Close()
	}
	return errors.Join(t.tracked.Close(), t.diag.Close())
}

func (t *socketTable) tracksAny() bool { return t.tracked != nil && t.tracked.Any() }

// lookUp returns the state of each connection.
func (t *socketTable) lookUp(keys []datapathFlowKey) ([]tracking.Life, error) {
	pairs, states, lives := make([]sockdiag.Pair, len(keys)), make([]sockdiag.State, len(keys)), make([]tracking.Life, len(keys))
	for i := range keys {
		pairs[i] = sockdiag.Pair{Local: keys[i].frontend(), Remote: keys[i].client()}
	}
	if err := t.diag.States(pairs, states); err != nil {
		return nil, err
	}
	tracks := len(keys) > 0 && t.tracksAny()
	for i, state := range states {
		lives[i] = lifeOf(state)
		if lives[i] != tracking.Gone || !tracks {
			continue
		}
		open, err := t.tracked.Translated(pairs[i].Remote, pairs[i].Local)
		if err != nil {
			return nil, err
		}
		if open {
			lives[i] = tracking.Open
		}
	}
	return lives, nil
}

// list calls each with all open connections, and with whether one end has begun to close.
func (t *socketTable) list(each func(inner datapathFlowKey, closing bool)) error {
	err := t.diag.Connections(func(p sockdiag.Pair, s sockdiag.State) { each(tcpKey(p.Remote, p.Local), s != sockdiag.Established) })
	if err != nil || !t.tracksAny() {
		return err
	}
	return t.tracked.Connections(func(client, local netip.AddrPort, closing bool) { each(tcpKey(client, local), closing) })
}

// abort resets the wanted connections, and returns their number. It cannot reach those of containers.
func (t *socketTable) abort(wanted func(inner datapathFlowKey) bool) (int, error) {
	return t.diag.Abort(func(p sockdiag.Pair) bool { return wanted(tcpKey(p.Remote, p.Local)) })
}

// lifeOf says what a socket's state means for its connection.
func lifeOf(state sockdiag.State) tracking.Life {
	switch state {
	case sockdiag.SynSent, sockdiag.SynReceived:
		return tracking.Opening
	case sockdiag.Established, sockdiag.FinWait1, sockdiag.FinWait2, sockdiag.CloseWait, sockdiag.LastAck, sockdiag.Closing:
		return tracking.Open
	}
	return tracking.Gone
}
