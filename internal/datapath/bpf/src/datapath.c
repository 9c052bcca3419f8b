/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * The kernel's side of a router: tc programs that offload the flows that the engine has decided.
 *
 * On the entry host, ingress looks up each packet in the map flows. A packet of a known flow goes to
 * the peer that serves it, by L2 or in a GUE tunnel. The first packet of a new flow is captured:
 * to_engine redirects it to the TUN interface. The engine installs the flow and writes the packet
 * back. Then from_engine forwards it, or reinjects it into the stack as if it had never left.
 *
 * On the serving host, ingress replaces a peer's frontend with this host's counterpart, so that
 * firewalls and servers see a connection to this host. egress puts the frontend back into the
 * replies. See nat.h.
 *
 * If maps and programs are pinned, all of this goes on without a router process. The datapath then
 * fails open: new flows are served where they come in.
 */

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include <linux/udp.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#include "packet.h"
#include "maps.h"

char __license[] SEC("license") = "Dual BSD/GPL";

/* The TUN interface that leads to the engine. Set by the loader, like all constants that follow. */
const volatile __u32 tun_ifindex = 0;

/* The range of ports that probes come from, and the window of probes and their replies; see datapath.FirstProbePort. */
const volatile __u16 first_probe_port = 0, probe_port_count = 0, probe_window = 0;

/* The slot in peers that has the path of the probe that is being sent. */
#define PROBE_SLOT (MAX_PEERS - 1)

/* The token bucket for SYNs: the time between two SYNs at the limit, and how long a full
 * bucket lasts at twice the limit. In nanoseconds; if the interval is 0 there is no
 * limit. */
const volatile __u64 syn_interval = 0;
const volatile __u64 syn_burst = 0;

/* After so long without a heartbeat, the engine gets nothing new: the kernel serves SYNs,
 * datagrams and packets that cannot be classified. In nanoseconds. */
#define HEARTBEAT_TIMEOUT_NS 500000000LL

#define VLAN_VID_MASK 0x0fff

/* Marks packets that from_engine has reinjected, until they have passed ingress. */
#define MARK_REINJECTED 0xca803a1d

/* Marks packets that the next program must leave alone: their tuple may look like another flow's. */
#define MARK_DONE 0xca803a1e

/* A verdict within ingress: the packet is for a server of this host, and needs a NAT entry. */
#define VERDICT_SERVE 100

static __always_inline void count_stat(enum stat reason)
{
	__u32 key = reason;
	__u64 *n = bpf_map_lookup_elem(&stats, &key);

	if (n)
		(*n)++;
}

static __always_inline int pass(enum stat reason)
{
	count_stat(reason);
	return TC_ACT_UNSPEC; /* whatever comes after this program decides */
}

static __always_inline int drop(enum stat reason)
{
	count_stat(reason);
	return TC_ACT_SHOT;
}

static __always_inline struct router *get_router(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&router_state, &zero);
}

/* heartbeat_fresh tells whether the engine's last heartbeat is recent enough. */
static __always_inline int heartbeat_fresh(struct router *r)
{
	/* Signed, since a heartbeat may come while this runs. */
	return r && (__s64)(bpf_ktime_get_ns() - r->heartbeat) <= HEARTBEAT_TIMEOUT_NS;
}

/* now_ticks returns the tick of the last heartbeat, which is cheaper than reading the clock. */
static __always_inline __u32 now_ticks(void)
{
	struct router *r = get_router();

	return r ? r->heartbeat >> TICK_SHIFT : 0;
}

/* is_syn tells whether a packet is the first of a connection. Servers ignore a SYN that has FIN or RST, too. */
static __always_inline int is_syn(struct packet *p)
{
	return p->tcp.syn && !p->tcp.ack && !p->tcp.fin && !p->tcp.rst;
}

#include "sockets.h"
#include "tunnel.h"
#include "rewrite.h"
#include "samples.h"
#include "nat.h"
#include "handshake.h"
#include "quic.h"

/* add_live_flows changes the count that policies use: it adds a flow that begins, or subtracts one that
 * closes. */
static __always_inline void add_live_flows(__u32 key, __s32 change)
{
	struct counter *c = bpf_map_lookup_elem(&counters, &key);

	if (c)
		__sync_fetch_and_add(&c->live, change);
}

/* count_port_reuse counts a connection that reuses the ports of an earlier one and goes to the same host. */
static __always_inline void count_port_reuse(struct packet *p)
{
	struct endpoint key = {.addr = p->flow.frontend, .port = p->flow.frontend_port, .protocol = p->flow.protocol};
	struct service *s = lookup_addr_or_prefix(&services, &key.addr);
	struct counter *c = s ? bpf_map_lookup_elem(&counters, &s->counter) : 0;

	if (c)
		__sync_fetch_and_add(&c->port_reuses, 1);
}

/* take_local_quota tells whether the local quota lets a new connection stay here without the engine, and
 * counts it. Without a listener it does not: the engine needs the SYN to redispatch it. */
static __always_inline int take_local_quota(struct __sk_buff *skb, struct packet *p, struct service *s)
{
	__u32 key = s->counter;
	struct counter *c = key ? bpf_map_lookup_elem(&counters, &key) : 0;

	if (!c || (__s32)(c->quota_limit - c->quota_used) <= 0 || !has_listener(skb, p, &p->flow))
		return 0;
	__sync_fetch_and_add(&c->quota_used, 1);
	return 1;
}

/* flow_track_datagram records a datagram of a flow of the map. The engine decides what follows from that. */
static __always_inline void flow_track_datagram(struct packet *p, struct flow *f, __u32 now)
{
	if (f->last_seen != now)
		f->last_seen = now;
	if (f->datagrams < SESSION_DATAGRAMS && has_own_header(p))
		f->datagrams++;
}

/* flow_track_client tells whether a packet belongs to a flow of the map, and updates the flow's state.
 *
 * A SYN on the ports of a known flow always does, and the serving host's TCP decides about
 * it (RFC 5961, section 4). So nobody can move a connection by forging packets blindly.
 * While a flow's handshake is not complete, only packets that continue its SYN belong to it:
 * the SYN may be forged, on the ports of a connection that no socket of this namespace has.
 * If there were several SYNs, the true one is unknown, and any packet belongs to the flow.
 * Any reset belongs to it, too. If the serving host still has an earlier connection on these
 * ports, the client must reset that one, with its sequence number (RFC 9293, section 3.5.1).
 * A reset that does not continue the SYN is recorded as if it were another SYN. That tells
 * the engine why the client repeats its SYN; see onRepeatedSYN in dpr/handshake.go. */
static __always_inline int flow_track_client(struct packet *p, struct flow *f, __u32 now)
{
	if (p->flow.protocol == IPPROTO_UDP) {
		flow_track_datagram(p, f, now);
		return 1;
	}
	if (f->state == FLOW_CLOSING && is_syn(p)) { /* another connection, if it is not forged */
		f->state = FLOW_OPEN;
		f->since = now;
		add_live_flows(f->counter, 1);
		count_port_reuse(p);
	}
	if (f->last_seen != now)
		f->last_seen = now;
	if (f->state == FLOW_OPENING && has_own_header(p)) {
		const int continues_syn = bpf_ntohl(p->tcp.seq) - f->client_seq - 1 < SEQ_WINDOW;

		if (is_syn(p) || (p->tcp.rst && !continues_syn)) {
			f->many_syns |= f->client_seq != bpf_ntohl(p->tcp.seq);
			f->client_seq = bpf_ntohl(p->tcp.seq);
			return 1;
		}
		if (!continues_syn && !f->many_syns)
			return 0;
		f->state = FLOW_OPEN;
		if (!p->tcp.rst)
			count_handshake(f);
	}
	if ((p->tcp.fin || p->tcp.rst) && f->state != FLOW_CLOSING) {
		add_live_flows(f->counter, -1);
		f->state = FLOW_CLOSING;
		f->since = now;
	}
	return 1;
}

/* decrement_ttl lowers the TTL or hop limit, the last guard against loops. It returns 0 on success. */
static __always_inline long decrement_ttl(struct __sk_buff *skb, struct packet *p)
{
	const __u32 ttl = offsetof(struct iphdr, ttl), limit = offsetof(struct ipv6hdr, payload_len);
	struct { __u8 ttl, protocol; __be16 check; } v4 __attribute__((aligned(4)));
	struct { __be16 length; __u8 next, limit; } v6 __attribute__((aligned(4)));
	__u32 check;

	if (!p->ipv4) {
		if (load_words(skb, limit, &v6, sizeof(v6)) || v6.limit-- <= 1)
			return -1;
		/* No header checksum compensates for the change in a NIC's sum. */
		return bpf_skb_store_bytes(skb, ETH_HLEN + limit, &v6, sizeof(v6), BPF_F_RECOMPUTE_CSUM);
	}
	if (load_words(skb, ttl, &v4, sizeof(v4)) || v4.ttl-- <= 1)
		return -1;
	check = v4.check + bpf_htons(0x100); /* RFC 1624 */
	v4.check = check + (check >= 0xffff);
	return bpf_skb_store_bytes(skb, ETH_HLEN + ttl, &v4, sizeof(v4), 0);
}

/* lookup_service returns this host's service at an address and the packet's port. */
static __always_inline struct service *lookup_service(struct packet *p, struct addr *addr)
{
	struct endpoint key = {.addr = *addr, .port = p->flow.frontend_port, .protocol = p->flow.protocol};

	return lookup_addr_or_prefix(&services, &key.addr);
}

/* lookup_any_service returns one of this host's services at a packet's address, whatever its port is. */
static __always_inline struct service *lookup_any_service(struct packet *p)
{
	struct endpoint key = {.addr = p->flow.frontend, .protocol = p->flow.protocol, .fragment = 1};

	return lookup_addr_or_prefix(&services, &key.addr);
}

/* lookup_possible_service returns the service that a packet is for, or one that it may be for if its ports are
 * unknown. */
static __always_inline struct service *lookup_possible_service(struct packet *p)
{
	return p->flow.frontend_port ? lookup_service(p, &p->flow.frontend) : lookup_any_service(p);
}

/* lookup_source_service returns the service of this host that the packet comes from, if any. For an ICMP
 * error, it is the one that the quoted packet was for. Probes are TCP even at the port of a UDP service. */
static __always_inline struct service *lookup_source_service(struct packet *p)
{
	struct endpoint from = {.addr = p->flow.client, .port = p->flow.client_port, .protocol = IPPROTO_TCP};
	struct service *s = lookup_addr_or_prefix(&services, &from.addr);

	from.protocol = IPPROTO_UDP;
	return s ? s : lookup_addr_or_prefix(&services, &from.addr);
}

/* reverse_key returns the key of the flow that a reply belongs to. */
static __always_inline struct flow_key reverse_key(struct flow_key *reply)
{
	struct flow_key k = {
		.client = reply->frontend, .frontend = reply->client,
		.client_port = reply->frontend_port, .frontend_port = reply->client_port, .protocol = reply->protocol,
	};

	return k;
}

/* arrival_key returns a packet's key in arrivals. A later fragment may learn its ports while the engine has it. */
static __always_inline struct flow_key arrival_key(struct packet *p)
{
	struct flow_key k = p->flow;

	if (p->fragment == FRAG_LATER)
		k.client_port = k.frontend_port = k.protocol = 0;
	return k;
}

/* record_arrival records by which interface a packet came. */
static __always_inline void record_arrival(struct __sk_buff *skb, struct packet *p)
{
	struct flow_key k = arrival_key(p);
	__u32 ifindex = skb->ifindex;

	bpf_map_update_elem(&arrivals, &k, &ifindex, 0);
}

/* needs_gateway tells whether a reply must be given its service's gateway, which the kernel would not find. */
static __always_inline int needs_gateway(struct packet *p, struct service *s)
{
	__be32 gateway = 0, differs = 0;

	for (int i = 0; i < 4; i++) {
		gateway |= s->gateway.word[i];
		differs |= (p->flow.client.word[i] ^ p->flow.frontend.word[i]) & s->netmask.word[i];
	}
	return gateway && differs;
}

/* send_to_client sends a reply through the interface that its flow's first packet came from or, if that is
 * forgotten, through the one by which the clients of its service arrive. */
static __always_inline int send_to_client(struct __sk_buff *skb, struct packet *p)
{
	struct flow_key k = reverse_key(&p->flow);
	__u32 *arrival = bpf_map_lookup_elem(&arrivals, &k);
	struct service *s = lookup_source_service(p);
	struct bpf_redir_neigh next_hop = {.nh_family = AF_INET6};
	__u32 ifindex = arrival ? *arrival : s ? s->ifindex : 0;

	if (!ifindex)
		return drop(STAT_NO_INTERFACE);
	count_stat(STAT_TO_CLIENT);
	skb->mark = MARK_DONE;
	if (!s || s->ifindex != ifindex || !needs_gateway(p, s))
		return bpf_redirect_neigh(ifindex, 0, 0, 0);
	__builtin_memcpy(next_hop.ipv6_nh, &s->gateway, sizeof(s->gateway));
	if (p->ipv4) {
		next_hop.nh_family = AF_INET;
		next_hop.ipv4_nh = s->gateway.word[3];
	}
	return bpf_redirect_neigh(ifindex, &next_hop, sizeof(next_hop), 0);
}

/* capture_exception passes a packet to the engine that the programs cannot forward: it exceeds the path's
 * MTU, or its TTL is used up. */
static __always_inline int capture_exception(struct __sk_buff *skb)
{
	if (skb->ifindex == tun_ifindex)
		return TC_ACT_SHOT; /* it comes from there */
	count_stat(STAT_CAPTURED_OTHER);
	bpf_tail_call(skb, &engine_prog, 0);
	return TC_ACT_SHOT;
}

/* forward_to_peer sends a packet to the peer in a slot. */
static __always_inline int forward_to_peer(struct __sk_buff *skb, struct packet *p, __u32 slot, int relayed)
{
	struct peer *to = bpf_map_lookup_elem(&peers, &slot);
	struct bpf_redir_neigh next_hop = {};

	if (!to || to->mode == MODE_NONE)
		return pass(STAT_PEER_GONE); /* the stack, which knows of no such flow, refuses it */
	if (skb->vlan_present && bpf_skb_vlan_pop(skb))
		return TC_ACT_SHOT;
	if (wire_length(skb, p) > (relayed ? tunnel_mtu(to) : to->mtu) || decrement_ttl(skb, p))
		return capture_exception(skb);
	count_stat(STAT_OFFLOADED);
	if (p->tcp.syn)
		clamp_mss(skb, p, tunnel_mtu(to)); /* the replies may have to take the tunnel later */
	if (to->mode != MODE_L2 || relayed)
		return gue_encap(skb, p, to, relayed) ? TC_ACT_SHOT : bpf_redirect_neigh(to->ifindex, 0, 0, 0);
	if (p->ipv4) {
		next_hop.nh_family = AF_INET;
		next_hop.ipv4_nh = to->next_hop4;
	} else {
		next_hop.nh_family = AF_INET6;
		__builtin_memcpy(next_hop.ipv6_nh, &to->next_hop6, sizeof(to->next_hop6));
	}
	return bpf_redirect_neigh(to->ifindex, &next_hop, sizeof(next_hop), 0);
}

/* take_syn_token tells whether one more SYN may go to the engine. All processors share one
 * bucket, since an interface may have one queue or many. In a flood most SYNs find it
 * empty, and need no lock. */
static __always_inline int take_syn_token(void)
{
	__u32 key = 0;
	struct bucket *b = bpf_map_lookup_elem(&syn_bucket, &key);
	__u64 now = bpf_ktime_get_ns();
	int taken;

	if (!syn_interval)
		return 1;
	if (!b || *(volatile __u64 *)&b->full_at > now + syn_burst)
		return 0;
	bpf_spin_lock(&b->lock);
	taken = b->full_at <= now + syn_burst;
	if (b->full_at < now)
		b->full_at = now;
	if (taken)
		b->full_at += syn_interval;
	bpf_spin_unlock(&b->lock);
	return taken;
}

/* forward_known_flow forwards a packet to where its flow goes. It returns 0 if that is unknown, and otherwise
 * sets the verdict. A special verdict for "unknown" would cost more to verify, since the verifier cannot rule
 * out that a helper returns it. */
static __always_inline int forward_known_flow(struct __sk_buff *skb, struct packet *p, int *verdict)
{
	struct flow *f = lookup_flow(&p->flow);

	if (!f)
		return 0;
	if ((has_new_quic_id(skb, p, f) || may_redispatch(p, f)) && skb->ifindex != tun_ifindex && take_syn_token()) {
		record_arrival(skb, p);
		capture_handshake(skb);
	}
	if (!flow_track_client(p, f, now_ticks()))
		return 0;
	*verdict = f->peer ? forward_to_peer(skb, p, f->peer, f->relayed) : pass(STAT_LOCAL);
	return 1;
}

/* is_probe_port tells whether a port is in the range for probes. Clients use these ports, too. */
static __always_inline int is_probe_port(struct packet *p, __be16 client_port)
{
	return p->flow.protocol == IPPROTO_TCP && (__u16)(bpf_ntohs(client_port) - first_probe_port) < probe_port_count;
}

/* is_probe tells whether a packet has the marks of a probe, or of the reply to one. addr and port are
 * those of the host that probes. */
static __always_inline int is_probe(struct packet *p, struct addr *addr, __be16 port)
{
	return p->tcp.window == bpf_htons(probe_window) && is_probe_port(p, port) && !p->quote_off && !p->fragment &&
	       (addr_equal(&p->flow.client, &p->flow.frontend) || is_node_addr(addr) || bpf_map_lookup_elem(&tunnel_sources, addr));
}

/* record_redirect counts a connection or UDP flow that a peer has redirected, and records whether that
 * peer wants its replies back through the tunnel. The engine counts all other flows. */
static __always_inline void record_redirect(struct packet *p, __u32 key)
{
	struct counter *c = bpf_map_lookup_elem(&counters, &key);
	__u32 *and_back = bpf_map_lookup_elem(&tunnel_and_back, &p->entry_peer);

	if (and_back && *and_back != p->reply_mode && p->reply_mode != REPLY_RELAYED)
		*and_back = p->reply_mode;
	if (c)
		__sync_fetch_and_add(&c->redirected_in, 1);
}

/* add_open_flows counts a flow that a program deletes from the map. The router's process counts all
 * others. */
static __always_inline void add_open_flows(__u32 key, __s32 change)
{
	struct counter *c = bpf_map_lookup_elem(&counters, &key);

	if (c)
		__sync_fetch_and_add(&c->open, change);
}

/* hold_active tells whether a hold still lasts, and clears one that has expired. */
static __always_inline int hold_active(__u32 *until)
{
	if (*until && *until <= bpf_ktime_get_ns() >> TICK_SHIFT)
		*until = 0; /* later packets need not read the clock */
	return !!*until;
}

/* may_hold tells whether a packet may be dropped instead of refused while flow sync is pending. Its sender
 * retransmits it. A reset is never held: it gets no reply, and a client needs it to end an earlier
 * connection in TIME_WAIT on the same ports (RFC 9293, section 3.5.1). */
static __always_inline int may_hold(struct packet *p)
{
	return p->flow.protocol == IPPROTO_TCP && has_own_header(p) && !is_syn(p) && !p->tcp.rst;
}

/* must_hold tells whether a packet for a service must be held, since this host does not know its flow. */
static __always_inline int must_hold(struct __sk_buff *skb, struct packet *p, struct service *s)
{
	return may_hold(p) && hold_active(&s->hold_until) && !is_served_here(skb, p);
}

/* hold_packet drops a packet that its sender will retransmit, and records its flow: if the flow turns out
 * to be gone, its client may have nothing left to retransmit, and must be reset. */
static __always_inline int hold_packet(struct __sk_buff *skb, struct packet *p)
{
	p->flow.protocol = HELD_TCP;
	record_arrival(skb, p);
	return drop(STAT_HELD);
}

/* lookup_counterpart sets own to this host's counterpart of a peer's frontend. It fails unless the peer
 * offers a service there on the packet's port. */
static __always_inline int lookup_counterpart(struct packet *p, struct addr *own)
{
	struct counterpart_key key = {.frontend = p->flow.frontend};
	const __u16 port = bpf_ntohs(p->flow.frontend_port);
	struct counterpart *c;

#pragma nounroll
	for (int i = 0; i < MAX_SERVICES; i++) {
		key.index = i;
		c = lookup_addr_or_prefix(&counterparts, &key.frontend);
		if (!c)
			return 0;
		if (c->protocol == p->flow.protocol && c->first_port <= port && port <= c->last_port) {
			*own = c->own;
			complete_prefix(own, &p->flow.frontend);
			return 1;
		}
	}
	return 0;
}

/* pass_not_service returns the verdict for a packet that leads to no service here.
 *
 * If it came through the tunnel, it is dropped. Any other may be on its way to a peer, whose gateway this host
 * is. But one that claims to be a reply of this host's own server must not be forwarded, or egress would
 * believe it. */
static __always_inline int pass_not_service(struct packet *p)
{
	struct nat_summary *sum = get_nat_summary();
	struct flow_key k = reverse_key(&p->flow);

	if (p->tunnelled)
		return drop(STAT_NOT_SERVICE);
	/* The flow may be a peer's by now, whose direct replies pass this host as their gateway. */
	if (sum && *port_in_use(sum, k.frontend_port) && bpf_map_lookup_elem(&nat_entries, &k) && !lookup_flow(&k))
		return drop(STAT_FORGED_REPLY);
	return pass(STAT_NOT_SERVICE);
}

/* pass_unless_for_service returns the verdict for a packet that cannot take the way of a flow. If the stack might
 * give it to a service, it is dropped: the stack would act on it although a peer may serve its flow. A later
 * fragment reaches nobody without its first one. */
static __always_inline int pass_unless_for_service(struct packet *p)
{
	const __u8 protocol = p->flow.protocol;
	const int may_have_ports = protocol == IPPROTO_TCP || protocol == IPPROTO_UDP || protocol == PROTOCOL_HIDDEN;

	if (may_have_ports && has_own_header(p) && lookup_possible_service(p))
		return drop(STAT_MALFORMED);
	return pass(STAT_NOT_SERVICE);
}

/* deliver_to_stack passes a translated packet to the stack, on an interface. A bridge may have shown the
 * packet to netfilter already, with its outer tuple, so there it is always received anew. */
static __always_inline int deliver_to_stack(struct __sk_buff *skb, __u32 ifindex)
{
	struct router *r = get_router();

	if (ifindex == skb->ifindex && !(r && r->bridged))
		return TC_ACT_UNSPEC;
	skb->mark = MARK_DONE;
	return bpf_redirect(ifindex, BPF_F_INGRESS);
}

/* came_by_peer_path tells whether a packet came by the tunnel, or by an interface that peers use. */
static __always_inline int came_by_peer_path(struct __sk_buff *skb, struct packet *p)
{
	struct router *r = get_router();

	return p->tunnelled || !r || !r->node_ifindex || r->node_ifindex == skb->ifindex;
}

/* nat_translate_ingress gives a packet its inner tuple, and delivers it on the interface by which that
 * address's clients arrive. That is ifindex, if the service is gone. A packet that no peer can have sent stays
 * on its interface, or an attacker could reach a trusted one. */
static __always_inline int nat_translate_ingress(struct __sk_buff *skb, struct packet *p, struct flow_key *inner,
						 __u32 ifindex)
{
	struct service *s;

	if (inner->client_port != p->flow.client_port)
		rewrite_ports(skb, p, inner->client_port, inner->frontend_port);
	if (addr_equal(&inner->frontend, &p->flow.frontend) && !p->tunnelled)
		return inner->client_port == p->flow.client_port ? TC_ACT_UNSPEC : deliver_to_stack(skb, skb->ifindex);
	count_stat(STAT_FROM_PEER);
	rewrite_addr(skb, p, DESTINATION, &inner->frontend);
	if (!came_by_peer_path(skb, p))
		return deliver_to_stack(skb, skb->ifindex);
	s = lookup_service(p, &inner->frontend);
	if (s)
		ifindex = s->ifindex;
	return ifindex ? deliver_to_stack(skb, ifindex) : drop(STAT_NO_INTERFACE);
}

/* serve_locally records a packet in its flow's NAT entry, which it adds if there is none, and passes the
 * packet to the stack. */
static __always_inline int serve_locally(struct __sk_buff *skb, struct packet *p)
{
	struct nat_summary *sum = get_nat_summary();
	struct flow_key inner = p->flow;
	enum nat_action action = NAT_KEEP, tracked = NAT_KEEP;
	struct nat_entry *e;
	struct service *s;
	struct router *r;
	struct addr own;
	__u32 ifindex = 0;

	if (!sum)
		return TC_ACT_SHOT;
	e = nat_lookup(p, &inner);
	if (!e || is_syn(p)) {
		own = p->flow.frontend;
		s = !p->peer_frontend || lookup_counterpart(p, &own) ? lookup_service(p, &own) : 0;
		if (!s)
			return pass_not_service(p);
		if (p->redirected && has_own_header(p) && (is_syn(p) || p->flow.protocol == IPPROTO_UDP))
			record_redirect(p, s->counter);
		if (e && is_closed(e->flags) && !addr_equal(&own, &inner.frontend)) { /* the counterpart has changed */
			nat_delete(sum, &inner, e, 0);
			inner = p->flow;
			e = 0;
		}
		if (!e) {
			/* During a takeover this host also gets what others redirect to the unreachable one. */
			r = get_router();
			if (p->redirected && may_hold(p) && r && hold_active(&r->hold_until))
				return hold_packet(skb, p);
			inner.frontend = own;
			if (has_own_header(p) && !p->tcp.rst) {
				e = nat_create(skb, p, sum, &inner, s);
				if (!e)
					count_stat(STAT_TABLE_FULL);
			}
			if (!e) { /* without an entry, only a flow that needs no translation can be served */
				if (p->peer_frontend || bpf_map_lookup_elem(&nat_entries, &p->flow))
					return drop(STAT_NO_ENTRY);
				inner = p->flow;
				goto translate;
			}
			action = p->peer_frontend || inner.client_port != p->flow.client_port ? NAT_QUEUE_RISKY : NAT_QUEUE_SAFE;
		}
		notify_load_change(sum); /* handshakes count as load */
	}
	action = hide_from_verifier(skb, action);
	ifindex = e->ifindex;
	if (has_own_header(p)) {
		sample_client_segment(p, &inner);
		tracked = nat_track_client(skb, p, sum, e);
	}
	action = hide_from_verifier(skb, action ?: tracked);
	if (action != NAT_KEEP)
		nat_apply_action(sum, &inner, e, action);
translate:
	return nat_translate_ingress(skb, p, &inner, ifindex);
}

/* capture_new_flow passes a packet to the engine, which decides about its flow. Without an engine it fails
 * open. */
static __always_inline int capture_new_flow(struct __sk_buff *skb, struct packet *p, struct service *s,
					    struct router *r)
{
	const int syn = p->flow.protocol == IPPROTO_TCP && !p->fragment && !p->quote_off && is_syn(p);
	const int opens = syn || (p->flow.protocol == IPPROTO_UDP && !p->fragment);

	if (!heartbeat_fresh(r))
		return pass(STAT_FAIL_OPEN);
	/* A flood must not fill the TUN. The kernel can handle it with SYN cookies. */
	if ((opens && s->servable && r->fail_open_until > r->heartbeat) || (syn && !take_syn_token()))
		return pass(STAT_LIMITED_SYN);
	if (syn && take_local_quota(skb, p, s))
		return pass(STAT_LOCAL);
	record_arrival(skb, p);
	/* Otherwise the TUN would write the tag into the packet. */
	if (skb->vlan_present && bpf_skb_vlan_pop(skb))
		return TC_ACT_UNSPEC;
	count_stat(syn ? STAT_CAPTURED_SYN : STAT_CAPTURED_OTHER);
	bpf_tail_call(skb, &engine_prog, 0);
	return pass(STAT_FAIL_OPEN); /* its process has just ended */
}

/* bypasses_engine tells whether a packet of an unknown flow goes straight to the stack. The engine does not know
 * this host's connections, and would take a SYN on the ports of one for a new flow, also in a first fragment. */
static __always_inline int bypasses_engine(struct __sk_buff *skb, struct packet *p)
{
	if (is_syn(p))
		return is_served_here(skb, p);
	if (p->quote_off)
		return 1;
	return p->flow.protocol == IPPROTO_TCP && !p->fragment;
}

/* came_by_other_interface tells whether a packet came by another interface than the one that has its address.
 * It must stay there: the engine or a peer would deliver it on that one, which a firewall may trust more. */
static __always_inline int came_by_other_interface(struct __sk_buff *skb, struct service *s)
{
	return s->ifindex_has_addr && s->ifindex != skb->ifindex;
}

/* handle_unknown_flow returns the verdict for a packet to a service whose flow is not in the map. */
static __always_inline int handle_unknown_flow(struct __sk_buff *skb, struct packet *p, struct service *s,
					       struct router *r)
{
	if (must_hold(skb, p, s))
		return hold_packet(skb, p);
	if (came_by_other_interface(skb, s) || bypasses_engine(skb, p))
		return pass(STAT_LOCAL);
	return capture_new_flow(skb, p, s, r);
}

/* show_first_fragment gives the engine a copy of a first fragment that is for no service. The engine may hold
 * later fragments of that datagram, and then gives them back. */
static __always_inline void show_first_fragment(struct __sk_buff *skb, struct packet *p, struct router *r)
{
	if (lookup_any_service(p) && heartbeat_fresh(r) && !(skb->vlan_present && bpf_skb_vlan_pop(skb)))
		bpf_clone_redirect(skb, tun_ifindex, 0);
}

/* is_vlan_proto tells whether an ethertype is that of a VLAN tag. */
static __always_inline int is_vlan_proto(__be16 protocol)
{
	return protocol == bpf_htons(ETH_P_8021Q) || protocol == bpf_htons(ETH_P_8021AD);
}

/* has_inner_vlan tells whether the tag behind a priority tag names a VLAN. No honest frame has two priority tags.
 * The kernel would remove them all, and give the packet to a service without showing it here again. */
static __always_inline int has_inner_vlan(struct __sk_buff *skb)
{
	__be16 tci = 0;

	load_bytes(skb, 0, &tci, sizeof(tci));
	return bpf_ntohs(tci) & VLAN_VID_MASK;
}

/* is_probe_reply tells whether a packet is the reply to one of this host's own probes. */
static __always_inline int is_probe_reply(struct packet *p)
{
	return p->tcp.window == bpf_htons(probe_window) && is_probe_port(p, p->flow.frontend_port) && !p->fragment &&
	       (is_node_addr(&p->flow.frontend) || addr_equal(&p->flow.frontend, &p->flow.client)) &&
	       lookup_source_service(p);
}

/* relay_reply sends a reply that came back through the tunnel to its client, if the sender serves the flow
 * for this host. No other packets from peers leave here. */
static __always_inline int relay_reply(struct __sk_buff *skb, struct packet *p, __u32 sender)
{
	struct flow_key k = reverse_key(&p->flow);
	struct flow *f;

	if (is_probe_reply(p))
		bpf_tail_call(skb, &engine_prog, 0);
	f = bpf_map_lookup_elem(&flows, &k);
	if (!f || f->peer != sender || decrement_ttl(skb, p))
		return drop(STAT_UNSOLICITED);
	if (p->flow.protocol == IPPROTO_UDP) {
		flow_track_datagram(p, f, now_ticks());
	} else if (f->state == FLOW_OPENING && is_from_earlier_connection(p, f)) {
		f->many_syns = 1;
		f->client_seq = bpf_ntohl(p->tcp.ack_seq); /* as the client's reset will; see flow_track_client */
	} else if (p->tcp.syn) {
		f->seen_reply = 1;
	}
	if (is_marked_reset(p) || ((p->tcp.syn || p->tcp.rst) && awaits_handshake(f)))
		capture_handshake(skb);
	return send_to_client(skb, p);
}

/* find_entry_peer tells whether a packet is for a peer's frontend, and sets peer_frontend and entry_peer.
 * s is the service there, if this host has one. */
static __always_inline int find_entry_peer(struct __sk_buff *skb, struct packet *p, struct service *s)
{
	__u32 *owner = s ? 0 : lookup_addr_or_prefix(&peer_frontends, &p->flow.frontend);

	p->entry_peer = hide_from_verifier(skb, owner ? *owner : 0);
	p->peer_frontend = hide_from_verifier(skb, s ? s->taken_over : !!owner);
	return p->peer_frontend;
}

static __always_inline int is_probe_syn(struct packet *p)
{
	return is_syn(p) && is_probe(p, &p->flow.client, p->flow.client_port);
}

/* capture_probe passes a peer's probe to the router, which replies. Without a router it is dropped. */
static __always_inline int capture_probe(struct __sk_buff *skb)
{
	if (!skb->vlan_present || !bpf_skb_vlan_pop(skb))
		bpf_tail_call(skb, &engine_prog, 0);
	return TC_ACT_SHOT;
}

/* handle_tunnelled returns the verdict for a packet that a peer has sent through the tunnel. */
static __always_inline int handle_tunnelled(struct __sk_buff *skb, struct packet *p, __u32 sender)
{
	struct service *s;

	if (is_probe_syn(p))
		return capture_probe(skb);
	p->redirected = p->tunnelled = 1;
	if (find_entry_peer(skb, p, 0))
		return VERDICT_SERVE;
	s = lookup_service(p, &p->flow.frontend);
	return s && s->shared_mtu ? VERDICT_SERVE : relay_reply(skb, p, sender);
}

/* handle_reinjected returns the verdict for a packet that from_engine has reinjected. */
static __always_inline int handle_reinjected(struct __sk_buff *skb, struct packet *p)
{
	struct service *s;

	skb->mark = 0;
	bpf_skb_change_type(skb, PACKET_HOST);
	if (!parse_packet(skb, p))
		return TC_ACT_UNSPEC;
	s = lookup_service(p, &p->flow.frontend);
	if (!s) /* a takeover has just ended, or it is a fragment for no service */
		return find_entry_peer(skb, p, 0) ? VERDICT_SERVE : TC_ACT_UNSPEC;
	find_entry_peer(skb, p, s);
	return must_hold(skb, p, s) ? hold_packet(skb, p) : VERDICT_SERVE;
}

/* classify returns the verdict for a received packet, or VERDICT_SERVE. The services include those at the
 * addresses of unreachable peers that this host has taken over. */
static __always_inline int classify(struct __sk_buff *skb, struct packet *p)
{
	struct tunnel_source *from;
	struct router *r;
	struct service *s;
	int verdict, may_forward;

	if (skb->mark == MARK_REINJECTED)
		return handle_reinjected(skb, p);
	/* Frames for other hosts are seen here too. */
	if (skb->pkt_type == PACKET_OTHERHOST)
		return TC_ACT_UNSPEC;
	/* So are frames of VLANs, before they get to their own interface. A priority tag
	 * names no VLAN. The kernel has removed the outermost tag from the frame. */
	if (skb->vlan_present && skb->vlan_tci & VLAN_VID_MASK)
		return pass(STAT_TAGGED);
	if (skb->vlan_present && is_vlan_proto(skb->protocol))
		return has_inner_vlan(skb) ? pass(STAT_TAGGED) : drop(STAT_MALFORMED);
	/* All hosts get a broadcast or multicast frame, so none may forward it. But UDP would accept it. */
	if (!parse_packet(skb, p) || skb->pkt_type != PACKET_HOST)
		return pass_unless_for_service(p);
	if (is_tunnel_packet(p)) {
		from = gue_decap(skb, p, &verdict);
		return from ? handle_tunnelled(skb, p, from->peer) : verdict;
	}
	r = get_router();
	/* While the engine runs it gets all fragments that may be for a service, and puts them in order. */
	may_forward = !p->fragment || !heartbeat_fresh(r);
	s = p->fragment == FRAG_LATER ? lookup_possible_service(p) : lookup_service(p, &p->flow.frontend);
	if (!s && p->fragment == FRAG_FIRST)
		show_first_fragment(skb, p, r);
	find_entry_peer(skb, p, s);
	if (s) {
		if (!may_forward || !forward_known_flow(skb, p, &verdict))
			verdict = handle_unknown_flow(skb, p, s, r);
		return verdict == TC_ACT_UNSPEC ? VERDICT_SERVE : verdict;
	}
	if (p->peer_frontend) {
		p->redirected = 1;
		return is_probe_syn(p) ? capture_probe(skb) : VERDICT_SERVE;
	}
	if (is_probe_reply(p) && !(skb->vlan_present && bpf_skb_vlan_pop(skb)))
		bpf_tail_call(skb, &engine_prog, 0);
	return pass_not_service(p);
}

/* ingress handles the packets that a network interface receives. */
SEC("tc")
int ingress(struct __sk_buff *skb)
{
	struct packet p;
	int verdict;

	if (skb->mark == MARK_DONE) {
		skb->mark = 0;
		bpf_skb_change_type(skb, PACKET_HOST);
		return TC_ACT_UNSPEC;
	}
	verdict = classify(skb, &p);
	return verdict == VERDICT_SERVE ? serve_locally(skb, &p) : verdict;
}

/* The target of all tail calls to engine_prog, which is empty once the router's process has ended. */
SEC("tc")
int to_engine(struct __sk_buff *skb)
{
	return bpf_redirect(tun_ifindex, 0);
}

/* reinject passes a packet to the stack on the interface that it came from, so that firewalls and reverse path
 * filters see what they expect. A packet for a service may have come through the tunnel's socket instead, and
 * then takes the service's interface. A client's later fragment may complete a datagram for any port, so it is
 * dropped if its interface is forgotten. */
static __always_inline int reinject(struct __sk_buff *skb, struct packet *p)
{
	struct flow_key k = arrival_key(p);
	struct addr own = p->flow.frontend;
	struct service *s = lookup_service(p, &own);
	__u32 *arrival = bpf_map_lookup_elem(&arrivals, &k), ifindex = arrival ? *arrival : 0;
	const int is_from_client = s && !s->shared_mtu; /* no peer redirects to an address that is this host's alone */

	if (!s && lookup_counterpart(p, &own))
		s = lookup_service(p, &own);
	if (!s && p->fragment == FRAG_FIRST)
		return TC_ACT_SHOT; /* the copy of show_first_fragment */
	if (s && !ifindex && !(is_from_client && p->fragment == FRAG_LATER))
		ifindex = s->ifindex;
	if (!s && p->fragment == FRAG_LATER)
		s = lookup_any_service(p);
	if (s && s->ifindex_has_addr)
		ifindex = s->ifindex;
	if (!ifindex)
		return drop(STAT_NO_INTERFACE);
	skb->mark = MARK_REINJECTED;
	return bpf_redirect(ifindex, BPF_F_INGRESS);
}

/* undo_late_redirect tells whether the kernel has served a connection while it failed open, and this is an
 * earlier copy of its SYN. Then the connection stays here, and a flow that the engine has installed for it
 * is deleted. */
static __always_inline int undo_late_redirect(struct __sk_buff *skb, struct packet *p)
{
	struct flow *f;

	if (!is_syn(p) || !is_served_here(skb, p))
		return 0;
	f = bpf_map_lookup_elem(&flows, &p->flow);
	if (!f || !f->peer)
		return 1;
	/* The client's ACK, which came just after this SYN, has sent the flow back to a peer that seemed silent. */
	if (f->state == FLOW_OPEN && f->client_seq != bpf_ntohl(p->tcp.seq))
		return 0;
	if (f->state != FLOW_CLOSING)
		add_live_flows(f->counter, -1);
	add_open_flows(f->counter, -1);
	delete_flow(&p->flow);
	return 1;
}

/* send_probe sends a probe or the reply to one as PROBE_SLOT says: to a peer, or else like a reply to a
 * client. It needs no flow, so that probes still work when the map is full. */
static __always_inline int send_probe(struct __sk_buff *skb, struct packet *p)
{
	__u32 slot = PROBE_SLOT;
	struct peer *to = bpf_map_lookup_elem(&peers, &slot);

	if (!to)
		return TC_ACT_SHOT;
	return to->mode == MODE_NONE ? bpf_redirect_neigh(to->ifindex, 0, 0, 0) : forward_to_peer(skb, p, slot, 0);
}

/* from_engine handles the packets that the engine writes to the TUN: its own replies, such as ICMP errors
 * and resets; packets of flows that it has just installed; and packets that stay here. */
SEC("tc")
int from_engine(struct __sk_buff *skb)
{
	struct packet p;
	__be16 type = skb->protocol;
	int verdict;

	/* From here on it is a frame like any other. */
	if (bpf_skb_change_head(skb, ETH_HLEN, 0) ||
	    bpf_skb_store_bytes(skb, offsetof(struct ethhdr, h_proto), &type, sizeof(type), 0) || !parse_packet(skb, &p))
		return TC_ACT_SHOT;
	if (is_probe_syn(&p) || (p.tcp.rst && is_probe(&p, &p.flow.frontend, p.flow.frontend_port)))
		return send_probe(skb, &p);
	if (lookup_source_service(&p))
		return send_to_client(skb, &p);
	if (!undo_late_redirect(skb, &p) && forward_known_flow(skb, &p, &verdict) && verdict != TC_ACT_UNSPEC)
		return verdict;
	return reinject(skb, &p);
}

/* Why a reply must pass its entry host. */
enum relay_reason {
	RELAY_NONE,
	RELAY_REQUESTED, /* the entry host has asked for it */
	RELAY_REFUSED,   /* it resets a SYN, since no server listens */
	RELAY_REJECTED,  /* it resets a SYN, though a server listens: the firewall has sent it */
};

/* route_reply lets a reply leave directly, or sends it through the tunnel to its flow's entry host. */
static __always_inline int route_reply(struct __sk_buff *skb, struct packet *p, struct flow_key *outer,
				       enum relay_reason relay)
{
	__u32 *owner = lookup_addr_or_prefix(&peer_frontends, &outer->frontend);
	__u32 slot = owner ? *owner : 0, *and_back, by_tunnel;
	struct peer *to = bpf_map_lookup_elem(&peers, &slot);

	if (!slot && relay == RELAY_REFUSED && heartbeat_fresh(get_router()) && take_syn_token()) {
		mark_reset(skb, p, REFUSAL_WINDOW);
		capture_handshake(skb);
	}
	and_back = bpf_map_lookup_elem(&tunnel_and_back, &slot);
	if (!slot || !to || !and_back)
		return TC_ACT_UNSPEC;
	by_tunnel = *and_back || (relay == RELAY_REQUESTED && to->mode != MODE_NONE);
	if (quotes_syn(skb, p)) /* its client then repeats it, and the entry host redispatches it */
		return TC_ACT_SHOT;
	if (relay >= RELAY_REFUSED && to->mode != MODE_NONE && !to->no_relay) {
		mark_reset(skb, p, relay == RELAY_REFUSED ? REFUSAL_WINDOW : REJECTION_WINDOW);
		by_tunnel = 1;
	}
	by_tunnel = hide_from_verifier(skb, by_tunnel);
	if (p->tcp.syn)
		clamp_mss(skb, p, tunnel_mtu(to)); /* the client's packets may have to take the tunnel later */
	if (!by_tunnel)
		return TC_ACT_UNSPEC;
	/* All fragments go the same way, or later ones would overtake the first. */
	if (p->fragment || wire_length(skb, p) > tunnel_mtu(to))
		return capture_exception(skb);
	return gue_encap(skb, p, to, 0) ? TC_ACT_SHOT : bpf_redirect_neigh(to->ifindex, 0, 0, 0);
}

/* nat_track_reply records a reply in its flow's NAT entry, if there is one, and changes key from the inner
 * tuple to the outer one. */
static __always_inline enum relay_reason nat_track_reply(struct __sk_buff *skb, struct packet *p, struct flow_key *key)
{
	struct nat_summary *sum = get_nat_summary();
	struct nat_entry *e = sum && *port_in_use(sum, key->frontend_port) ? bpf_map_lookup_elem(&nat_entries, key) : 0;
	enum relay_reason relay;
	struct addr frontend;
	__be16 client_port;
	enum nat_action action;

	if (!e)
		return RELAY_NONE;
	frontend = e->frontend;
	client_port = e->client_port;
	if (has_own_header(p))
		sample_server_segment(p, skb->len - ETH_HLEN, e->server_seq, key, e->load_index,
				      addr_equal(&frontend, &key->frontend) ? 0 : SAMPLE_REDIRECTED);
	relay = e->flags & NAT_RELAYED ? RELAY_REQUESTED : RELAY_NONE;
	if (is_syn_reset(p) && is_evictable(e->flags))
		relay = has_listener(skb, p, key) ? RELAY_REJECTED : RELAY_REFUSED;
	relay = hide_from_verifier(skb, relay);
	action = hide_from_verifier(skb, has_own_header(p) ? nat_track_server(skb, p, sum, e) : NAT_KEEP);
	if (action != NAT_KEEP)
		nat_apply_action(sum, key, e, action);
	key->frontend = frontend;
	key->client_port = client_port;
	return relay;
}

/* egress gives the replies of this host's servers their outer tuple. */
SEC("tc")
int egress(struct __sk_buff *skb)
{
	enum relay_reason relay;
	struct flow_key outer;
	struct service *s;
	struct packet p;

	if (skb->mark == MARK_DONE) {
		skb->mark = 0;
		return TC_ACT_UNSPEC;
	}
	/* A frame of a VLAN has passed the program of the VLAN's interface. */
	if ((skb->vlan_present && skb->vlan_tci & VLAN_VID_MASK) || !parse_packet(skb, &p))
		return TC_ACT_UNSPEC;
	/* The client's packets may come through the tunnel, if peers share its frontend. */
	s = p.tcp.syn && p.tcp.ack ? lookup_source_service(&p) : 0;
	if (s && s->shared_mtu)
		clamp_mss(skb, &p, s->shared_mtu);
	outer = reverse_key(&p.flow);
	relay = nat_track_reply(skb, &p, &outer);
	if (outer.client_port != p.flow.frontend_port)
		rewrite_ports(skb, &p, outer.frontend_port, outer.client_port);
	if (!addr_equal(&outer.frontend, &p.flow.client))
		rewrite_addr(skb, &p, SOURCE, &outer.frontend);
	else if (relay == RELAY_NONE)
		return TC_ACT_UNSPEC;
	return route_reply(skb, &p, &outer, relay);
}
