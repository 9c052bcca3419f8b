//go:build linux

package main

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"reflect"
	"slices"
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

// A router is what a publisher needs of a *node.Node.
type router interface {
	Status() node.Status
	Forget(host string) error
}

// A publisher tells the API what this node serves and refuses, and the router which nodes are gone.
type publisher struct {
	api      api
	router   router
	id       string // of this host
	log      *slog.Logger
	reported map[string]time.Time // when Events were created, by their names
}

func newPublisher(a api, r router, id string, log *slog.Logger) *publisher {
	return &publisher{a, r, id, log, make(map[string]time.Time)}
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
	others := p.reviewPeers(now.peers)
	var errs []error
	for _, o := range now.offers {
		was := o.service.Status.LoadBalancer.Ingress
		if ingress := listIngress(o, now.peers[p.id] != nil, others); !reflect.DeepEqual(ingress, was) && len(ingress)+len(was) > 0 {
			errs = append(errs, p.api.setIngress(ctx, o.service, ingress))
		}
		if o.refusal != nil {
			errs = append(errs, p.reportRefusal(ctx, o))
		}
	}
	return errors.Join(errs...)
}

// reviewPeers retires the hosts that are silent and no longer selected, so that nobody takes over their addresses.
// It returns the addresses of the other nodes that may stay in a status. A Node that is not ready stays while its
// router reports: it may only lack the API.
func (p *publisher) reviewPeers(peers map[string]*corev1.Node) (others map[netip.Addr]bool) {
	isReporting := make(map[string]bool)
	for _, m := range p.router.Status().Hosts {
		isReporting[m.ID] = m.State != "stale" && m.State != "down"
		if m.State == "down" && peers[m.ID] == nil {
			if err := p.router.Forget(m.ID); err != nil {
				p.log.Warn("cannot retire a node that has left", "peer", m.ID, "err", err)
			}
		}
	}
	others = make(map[netip.Addr]bool)
	for id, n := range peers {
		for _, a := range addrsOf(n) {
			others[a] = id != p.id && (isReporting[id] || isReady(n))
		}
	}
	return others
}

func isReady(n *corev1.Node) bool {
	return slices.ContainsFunc(n.Status.Conditions, func(c corev1.NodeCondition) bool {
		return c.Type == corev1.NodeReady && c.Status == corev1.ConditionTrue
	})
}

// listIngress returns the addresses that a Service's status should have. Only a node itself adds its own, since that
// makes kube-proxy take the ports there, and only it knows whether they are free.
func listIngress(o *offer, isSelected bool, others map[netip.Addr]bool) []corev1.LoadBalancerIngress {
	ingress := slices.DeleteFunc(slices.Clone(o.service.Status.LoadBalancer.Ingress), func(in corev1.LoadBalancerIngress) bool {
		a, _ := netip.ParseAddr(in.IP)
		return !others[a]
	})
	if isSelected && o.refusal == nil {
		for _, a := range o.addrs {
			ingress = append(ingress, corev1.LoadBalancerIngress{IP: a.String(), IPMode: new(corev1.LoadBalancerIPModeVIP), Ports: portStatus(o.service)})
		}
	}
	slices.SortFunc(ingress, func(a, b corev1.LoadBalancerIngress) int { return cmp.Compare(a.IP, b.IP) })
	return ingress
}

// reportRefusal creates the Event for a refusal. Its name follows from its content, so nodes that agree create only one.
func (p *publisher) reportRefusal(ctx context.Context, o *offer) error {
	s, now := o.service, metav1.Now()
	sum := sha256.Sum256([]byte(string(s.UID) + o.refusal.message))
	name := fmt.Sprintf("%s.%x", s.Name, sum[:8])
	if _, reported := p.reported[name]; reported {
		return nil
	}
	err := p.api.createEvent(ctx, &corev1.Event{
		ObjectMeta:     metav1.ObjectMeta{Name: name, Namespace: s.Namespace},
		InvolvedObject: corev1.ObjectReference{APIVersion: "v1", Kind: "Service", Namespace: s.Namespace, Name: s.Name, UID: s.UID},
		Type:           corev1.EventTypeWarning, Reason: o.refusal.reason, Message: o.refusal.message,
		Source: corev1.EventSource{Component: ownName}, FirstTimestamp: now, LastTimestamp: now, Count: 1,
	})
	if err == nil {
		p.reported[name] = now.Time
		p.log.Warn("a Service is refused", "service", keyOf(s), "why", o.refusal.message)
	}
	return err
}
