package persist

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/internal/util/panics"
)

// A host tells all peers of the templates that it has made, moved or renewed. The engine keeps those in the order of the
// rounds in which that happened. So one number says what a peer has yet to hear, however long it has been away.

// newsTimeout is how long a peer may take to store one batch, apart from its travel time.
const newsTimeout = 2 * time.Second

// A listener is a peer that gets this host's news.
type listener struct {
	since  uint32 // it has all news from before this round
	isBusy bool   // a call is under way
}

// sendNews starts a call in a group to each peer for which there is news. A slow peer delays no other.
func (k *Keeper) sendNews(ctx context.Context, calls *panics.Group) {
	s := k.state.Load()
	round := k.engine.NextTemplateRound()
	newsSince := make(map[uint32][]batch) // Most peers need the same.
	for _, peer := range s.listPeers() {
		since, isFree := k.beginNews(peer.ID)
		if !isFree {
			continue
		}
		news, isKnown := newsSince[since]
		if !isKnown {
			changed := k.onlyShared(k.engine.TemplateNews(since, time.Now()))
			news = slices.Collect(encodeInBatches(changed, maxBatch))
			newsSince[since] = news
		}
		if len(news) == 0 {
			k.endNews(peer.ID, round)
			continue
		}
		calls.Go(ctx, func() {
			heard := since
			if k.sendBatches(ctx, targetOf(peer), news) == nil {
				heard = round
			}
			k.endNews(peer.ID, heard)
		})
	}

	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.listeners, func(id string, l *listener) bool { return !l.isBusy && s.Cluster.Peer(id) == nil })
}

// beginNews returns since which round a peer lacks the news, unless a call to it is under way.
func (k *Keeper) beginNews(peer string) (since uint32, isFree bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	l := k.listeners[peer]
	if l == nil {
		l = new(listener)
		k.listeners[peer] = l
	}
	if l.isBusy {
		return 0, false
	}
	l.isBusy = true
	return l.since, true
}

// endNews records that a peer has the news from before a round.
func (k *Keeper) endNews(peer string, round uint32) {
	k.mu.Lock()
	defer k.mu.Unlock()
	*k.listeners[peer] = listener{since: round}
}

func (k *Keeper) sendBatches(ctx context.Context, peer rpc.Target, news []batch) error {
	for _, b := range news {
		ctx, cancel := context.WithTimeout(ctx, newsTimeout+k.travelTime())
		err := k.cfg.Call(ctx, peer, pathNews, b, nil)
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}

// receiveNews responds to a peer's news. Those of a service that is not persistent here are dropped. If it becomes so,
// this host fetches all of its templates.
func (k *Keeper) receiveNews(_ context.Context, _ string, news batch) (none struct{}, err error) {
	k.mergeShared(news)
	return none, nil
}

// mergeShared gives the engine the templates that a peer has just sent.
func (k *Keeper) mergeShared(b batch) {
	s := k.state.Load()
	maps.DeleteFunc(b, func(service string, _ []byte) bool { return !s.isShared(service) })
	k.merge(b, time.Now())
}
