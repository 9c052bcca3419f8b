package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// options are the settings from the command line.
type options struct {
	config dpr.Config
	self   lb.Host
	hosts  []lb.Host // the peers as policies see them
	policy lb.Policy
	uplink string
	gso    int
	still  bool
	file   string
}

// parseOptions reads the command line. Errors name the flag and the remedy.
func parseOptions(args []string, stderr io.Writer) (*options, error) {
	o := &options{config: dpr.Config{Mode: dpr.Tunnel}, self: lb.Host{ID: "self", Weight: 1, Flags: lb.Local}}
	f := flag.NewFlagSet("replay", flag.ContinueOnError)
	f.SetOutput(stderr)
	f.Usage = func() {
		fmt.Fprintln(stderr, "usage: replay [flags] capture")
		f.PrintDefaults()
	}
	f.Func("service", "`name=proto:port@address[,address]`, or port-port; once for each service", o.addService)
	f.Func("peer", "`id[,conns=n][,weight=n]` of a host that flows may be redirected to; once for each", o.addPeer)
	f.Func("self", "`id[,conns=n][,weight=n]` of the host that the engine runs on (default self)", o.setSelf)
	policy := f.String("policy", "least-connections", "\"send-to id\", \"refuse\", or a policy of package lb with its parameters, such as stay, least-connections or maglev:by=client")
	f.StringVar(&o.uplink, "uplink", "", "treat the packets as coming through the tunnel from the peer with this `id`")
	f.IntVar(&o.config.MaxFlows, "max-flows", 0, "size of the flow table (default 1,048,576)")
	f.IntVar(&o.config.MTU, "mtu", 1500, "MTU of the network between the hosts, in `bytes`; the tunnel takes 44 of them")
	f.IntVar(&o.gso, "gso", 0, "treat TCP packets with more payload than this, in `bytes`, as GSO packets with segments of this size")
	f.BoolVar(&o.still, "still", false, "stop the clock, instead of following the capture's timestamps")
	if err := f.Parse(args); err != nil {
		return nil, err
	}
	if f.NArg() != 1 {
		return nil, errors.New("give the name of one capture after the flags")
	}
	o.file = f.Arg(0)
	return o, o.check(*policy)
}

func (o *options) check(policy string) (err error) {
	switch {
	case len(o.config.Services) == 0:
		return errors.New("no -service: say what clients dial, for example -service web=tcp:80@198.51.100.1")
	case o.hasPeer(o.self.ID):
		return fmt.Errorf("%q is both this host and a peer: give it another ID with -self", o.self.ID)
	case o.uplink != "" && !o.hasPeer(o.uplink):
		return fmt.Errorf("-uplink %s: add -peer %s", o.uplink, o.uplink)
	case o.gso < 0 || o.gso > dpr.MaxPacket:
		return fmt.Errorf("-gso %d: must be between 0 and %d", o.gso, dpr.MaxPacket)
	}
	o.policy, err = o.parsePolicy(policy)
	return err
}

func (o *options) hasPeer(id string) bool {
	return slices.ContainsFunc(o.hosts, func(h lb.Host) bool { return h.ID == id })
}

// addService parses name=proto:port@addresses.
func (o *options) addService(arg string) error {
	name, rest, ok1 := strings.Cut(arg, "=")
	proto, rest, ok2 := strings.Cut(rest, ":")
	ports, addrs, ok3 := strings.Cut(rest, "@")
	if !ok1 || !ok2 || !ok3 {
		return errors.New("must be like web=tcp:80@198.51.100.1,2001:db8::1")
	}
	s := dpr.Service{Name: name}
	switch proto {
	case "tcp":
		s.Proto = dpr.TCP
	case "udp":
		s.Proto = dpr.UDP
	default:
		return fmt.Errorf("protocol %q: must be tcp or udp", proto)
	}
	first, last, isRange := strings.Cut(ports, "-")
	var err error
	if s.Port, err = parsePort(first); err != nil {
		return err
	}
	if isRange {
		if s.PortEnd, err = parsePort(last); err != nil {
			return err
		}
	}
	for _, a := range strings.Split(addrs, ",") {
		addr, err := netip.ParseAddr(a)
		if err != nil {
			return err
		}
		s.Addrs = append(s.Addrs, addr)
	}
	o.config.Services = append(o.config.Services, s)
	return nil
}

func parsePort(s string) (uint16, error) {
	n, err := strconv.ParseUint(s, 10, 16)
	if err != nil {
		return 0, fmt.Errorf("port %q: must be a number up to 65535", s)
	}
	return uint16(n), nil
}

func (o *options) addPeer(arg string) error {
	h, err := parseHost(arg)
	if err != nil {
		return err
	}
	if o.hasPeer(h.ID) {
		return fmt.Errorf("%q is given twice: names must be unique", h.ID)
	}
	o.hosts = append(o.hosts, h)
	return nil
}

func (o *options) setSelf(arg string) error {
	h, err := parseHost(arg)
	if err != nil {
		return err
	}
	h.Flags |= lb.Local
	o.self = h
	return nil
}

// parseHost parses id,conns=3,weight=2.
func parseHost(arg string) (h lb.Host, err error) {
	id, rest, more := strings.Cut(arg, ",")
	h = lb.Host{ID: id, Weight: 1}
	if id == "" {
		return h, errors.New("the ID is empty")
	}
	for more {
		var field string
		field, rest, more = strings.Cut(rest, ",")
		key, value, _ := strings.Cut(field, "=")
		n, err := strconv.ParseUint(value, 10, 16)
		if err != nil {
			return h, fmt.Errorf("%q: must be like conns=3, a number up to 65535", field)
		}
		switch key {
		case "conns":
			h.Conns = uint32(n)
		case "weight":
			h.Weight = uint16(n)
		default:
			return h, fmt.Errorf("%q: give conns or weight", key)
		}
	}
	return h, nil
}

// parsePolicy parses the policies of package lb, and two that always make the same choice.
func (o *options) parsePolicy(spec string) (lb.Policy, error) {
	if id, ok := strings.CutPrefix(spec, "send-to "); ok {
		if !o.hasPeer(id) {
			return nil, fmt.Errorf("-policy %q: add -peer %s", spec, id)
		}
		return always{do: lb.Redirect, id: id}, nil
	}
	if spec == "refuse" {
		return always{do: lb.Refuse}, nil
	}
	policy, err := policies.Parse(spec)
	if name, _, _ := strings.Cut(spec, ":"); !slices.Contains(policies.Names(), name) {
		return nil, fmt.Errorf("-policy: %w, and also \"send-to id\" and refuse", err)
	}
	if err != nil {
		return nil, fmt.Errorf("-policy: %w", err)
	}
	return policy, nil
}

// always is a policy that always makes the same choice.
type always struct {
	do     lb.Action
	id     string // of the host for Send
	choice lb.Choice
}

func (a always) Build(s *lb.Snapshot) lb.Picker {
	a.choice.Action = a.do
	for i := range s.Hosts {
		if s.Hosts[i].ID == a.id {
			a.choice.Host = i
		}
	}
	return a
}

func (a always) Pick(lb.Flow, time.Duration) lb.Choice { return a.choice }
