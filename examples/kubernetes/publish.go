//go:build linux

package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"reflect"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/carom-dpr/carom/dpr/node"
)

const (
	// writeTimeout is how long the writes for one plan may take.
	writeTimeout = 10 * time.Second
	// eventInterval is how often an Event is created again. The API server deletes them after an hour.
	eventInterval = 10 * time.Minute
)

// A router is what this program needs of a *node.Node.
type router interface {
	Status() node.Status
	Forget(host string) error
}

// A publisher tells the API what this node serves and refuses, and the router which nodes are gone.
type publisher struct {
	api      api
	router   router
	log      *slog.Logger
	reported map[string]time.Time // when Events were created, by their names
}

func newPublisher(a api, r router, log *slog.Logger) *publisher {
	return &publisher{a, r, log, make(map[string]time.Time)}
}

// run publishes the plans that the router has taken, until ctx is done.
func (p *publisher) run(ctx context.Context, plans <-chan plan) {
	for {
		select {
		case <-ctx.Done():
			return
		case next := <-plans:
			if err := p.publish(ctx, next); err != nil && ctx.Err() == nil {
				p.log.Warn("cannot write to the API; it will be tried again", "err", err)
			}
		}
	}
}

func (p *publisher) publish(ctx context.Context, now plan) error {
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	maps.DeleteFunc(p.reported, func(_ string, at time.Time) bool { return time.Since(at) > eventInterval })
	p.retirePeers(now)
	var errs []error
	for _, o := range now.offers {
		was := o.service.Status.LoadBalancer.Ingress
		ingress, omissions := now.listIngress(o)
		if !reflect.DeepEqual(ingress, was) && len(ingress)+len(was) > 0 {
			errs = append(errs, p.api.setIngress(ctx, o.service, ingress))
		}
		for _, r := range omissions {
			errs = append(errs, p.reportRefusal(ctx, o.service, r))
		}
	}
	return errors.Join(errs...)
}

// retirePeers retires the hosts that are silent and no longer selected, so that nobody takes over their addresses.
func (p *publisher) retirePeers(now plan) {
	for _, m := range now.status.Hosts {
		if m.State == node.HostDown && now.peers[m.ID] == nil {
			if err := p.router.Forget(m.ID); err != nil {
				p.log.Warn("cannot retire a node that has left", "peer", m.ID, "err", err)
			}
		}
	}
}

// reportRefusal creates the Event for a refusal, unless it has done so lately.
func (p *publisher) reportRefusal(ctx context.Context, s *corev1.Service, r *refusal) error {
	e := newEvent(corev1.ObjectReference{APIVersion: "v1", Kind: "Service", Namespace: s.Namespace, Name: s.Name, UID: s.UID}, r)
	if _, reported := p.reported[e.Name]; reported {
		return nil
	}
	err := p.api.createEvent(ctx, e)
	if err == nil {
		p.reported[e.Name] = time.Now()
		p.log.Warn("a Service does not list a node", "service", keyOf(s), "why", r.message)
	}
	return err
}

// newEvent returns an Event whose name follows from its content, so that nodes that agree create only one.
// Nodes notice an outage at slightly different times, so only the minute of its beginning counts.
func newEvent(about corev1.ObjectReference, r *refusal) *corev1.Event {
	minute := r.began.Truncate(time.Minute).Unix()
	sum := sha256.Sum256(fmt.Append(nil, about.UID, r.message, minute))
	now := metav1.Now()
	return &corev1.Event{
		ObjectMeta:     metav1.ObjectMeta{Name: fmt.Sprintf("%s.%x", about.Name, sum[:8]), Namespace: about.Namespace},
		InvolvedObject: about, Type: corev1.EventTypeWarning, Reason: r.reason, Message: r.message,
		Source: corev1.EventSource{Component: ownName}, FirstTimestamp: now, LastTimestamp: now, Count: 1,
	}
}
