/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * datapath: the kernel's side of a router.
 *
 * On the host that a client dialled, ingress looks up each packet in the flow map. If its
 * flow is there, the packet goes to the peer that serves it, by the peer's MAC address or
 * inside UDP. If it opens a new flow, it goes to the engine through the TUN interface. The
 * engine adds the flow to the map and gives the packet back. Then returned sends it where
 * its flow goes, or to the stack as if it had never left.
 *
 * On the host that serves, ingress replaces a peer's address with this host's counterpart, so that
 * firewalls and servers see a connection that was dialled here. egress puts the peer's address back
 * into the replies. See nat.h.
 *
 * If maps and programs are pinned, all of this goes on without a router process. Only new
 * flows are then served where they come in.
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

/* The TUN interface that leads to the engine, and the network interface to use when that of a
 * packet is unknown. Set by the loader, as all that follow. */
const volatile __u32 tun_ifindex = 0, nic_ifindex = 0;

/* The range of ports that probes come from, and the window of probes and their answers; see package probeport. */
const volatile __u16 probe_port = 0, probe_ports = 0, probe_window = 0;

/* The slot in peers that has the way of the probe that is being sent. */
#define PROBE_SLOT (MAX_PEERS - 1)

/* The token bucket for SYNs: the time between two SYNs at the limit, and how long a full
 * bucket lasts at twice the limit. In nanoseconds; if the interval is 0 there is no
 * limit. */
const volatile __u64 syn_interval = 0;
const volatile __u64 syn_burst = 0;

/* After so long without a heartbeat, the engine gets nothing new: the kernel serves SYNs,
 * datagrams and packets that cannot be classified. In nanoseconds. */
#define STALE_NS 500000000LL

#define VLAN_ID 0x0fff

/* Marks packets that the engine has given back, until they have passed ingress. */
#define GIVEN_BACK 0xca803a1d

/* Marks packets that the next program must leave alone: their ends may look like another flow's. */
#define FINISHED 0xca803a1e

/* A verdict within ingress: the packet is for a server of this host, and needs a NAT entry. */
#define SERVE_HERE 100

static __always_inline void count(enum outcome why)
{
	__u32 key = why;
	__u64 *n = bpf_map_lookup_elem(&outcomes, &key);
	if (n)
		(*n)++;
}

static __always_inline int pass(enum outcome why)
{
	count(why);
	return TC_ACT_UNSPEC; /* whatever comes after this program decides */
}

static __always_inline int drop(enum outcome why)
{
	count(why);
	return TC_ACT_SHOT;
}

static __always_inline struct router *router(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&routers, &zero);
}

/* lives tells whether the engine's last heartbeat is recent enough. */
static __always_inline int lives(struct router *r, __s64 within)
{
	/* Signed, since a heartbeat may come while this runs. */
	return r && (__s64)(bpf_ktime_get_ns() - r->beat) <= within;
}

/* seconds returns the time of the last heartbeat in the unit of flows. It needs no clock. */
static __always_inline __u32 seconds(void)
{
	struct router *r = router();

	return r ? r->beat >> 30 : 0;
}

static __always_inline int opens(struct packet *p) { return p->tcp.syn && !p->tcp.ack; }

#include "sockets.h"
#include "tunnel.h"
#include "rewrite.h"
#include "nat.h"
#include "handshake.h"

/* tally changes the count that policies use: it adds a flow that begins, or subtracts one
 * that ends. */
static __always_inline void tally(__u32 key, __s32 change)
{
	struct counter *c = bpf_map_lookup_elem(&counters, &key);

	if (c)
		__sync_fetch_and_add(&c->live, change);
}

/* again counts a connection that reuses the ports of an earlier one and goes to the same host. */
static __always_inline void again(struct packet *p)
{
	struct endpoint at = {.addr = p->flow.dialled, .port = p->flow.port, .protocol = p->flow.protocol};
	struct service *s = find(&services, &at.addr);
	struct counter *c = s ? bpf_map_lookup_elem(&counters, &s->counter) : 0;

	if (c)
		__sync_fetch_and_add(&c->again, 1);
}

/* keeps tells whether a new connection stays here because the engine decided so in advance. If it
 * may be refused, the engine must have a copy of its SYN. */
static __always_inline int keeps(struct __sk_buff *skb, struct packet *p, struct service *s)
{
	__u32 key = s->counter;
	struct counter *c = key ? bpf_map_lookup_elem(&counters, &key) : 0;

	if (!c || (__s32)(c->keep_until - c->kept) <= 0 || !listens(skb, p, &p->flow))
		return 0;
	__sync_fetch_and_add(&c->kept, 1);
	return 1;
}

/* end records that one side of a flow has ended it, or both. */
static __always_inline void end(struct flow *f, __u32 state, __u32 now)
{
	if (f->state <= OPEN)
		tally(f->counter, -1);
	if (f->state < state) {
		f->state = state;
		f->since = now;
	}
}

/* follow tells whether a packet belongs to a flow of the map, and updates the flow's state.
 *
 * A SYN on the ports of a known flow always does, and the serving host's TCP decides about
 * it (RFC 5961, section 4). So nobody can move a connection by forging packets blindly.
 * While a flow's handshake is not complete, only packets that continue its SYN belong to it:
 * the SYN may be forged, on the ports of a connection that no socket of this namespace has.
 * Any reset belongs to it, too. If the serving host still has an earlier connection on these
 * ports, the client must reset that one, with its sequence number (RFC 9293, section 3.5.1). */
static __always_inline int follow(struct packet *p, struct flow *f, __u32 now)
{
	if (f->port && f->state == OVER && opens(p))
		return 0; /* both ends are known to be done, so another server may be chosen */
	if (f->state > OPEN && opens(p)) { /* another connection, if it is not forged */
		f->state = OPEN;
		f->since = now;
		f->relayed = 0;
		tally(f->counter, 1);
		again(p);
	}
	if (f->seen != now)
		f->seen = now;
	if (f->state == OPENING && p->flow.protocol == IPPROTO_TCP && !p->quote && p->fragment != LATER) {
		if (opens(p)) {
			f->isn = bpf_ntohl(p->tcp.seq);
			return 1;
		}
		if (bpf_ntohl(p->tcp.seq) - f->isn - 1 >= FIRST_WINDOW)
			return p->tcp.rst;
		/* Both halves of a translated flow pass here, so a forged handshake opens nothing. */
		if (!f->port || bpf_ntohl(p->tcp.ack_seq) - f->answer - 1 < FIRST_WINDOW) {
			f->state = OPEN;
			if (!p->tcp.rst)
				count_completed(f);
		}
	}
	if ((p->tcp.fin || p->tcp.rst) && (!f->port || bpf_ntohl(p->tcp.seq) - f->isn - 1 < FIRST_WINDOW))
		end(f, f->state == ENDED_BY_SERVER || (f->port && p->tcp.rst && bpf_ntohl(p->tcp.seq) == f->isn + 1) ? OVER : ENDED, now);
	if (f->port && p->tcp.ack && f->state != OPENING)
		f->answer = bpf_ntohl(p->tcp.ack_seq) - 1;
	return 1;
}

/* follow_server updates the state of a translated flow from its server's packets. The
 * server cannot be asked, so an end counts only where the other side expects it, or shortly
 * after (RFC 5961, section 3.2). */
static __always_inline void follow_server(struct packet *p, struct flow *f)
{
	int refused = f->state == OPENING && p->tcp.rst && p->tcp.ack && bpf_ntohl(p->tcp.ack_seq) == f->isn + 1;

	if (f->seen != seconds())
		f->seen = seconds();
	if (p->tcp.syn)
		f->answer = bpf_ntohl(p->tcp.seq);
	if (p->tcp.ack)
		f->isn = bpf_ntohl(p->tcp.ack_seq) - 1;
	if (refused || ((p->tcp.fin || p->tcp.rst) && bpf_ntohl(p->tcp.seq) - f->answer - 1 < FIRST_WINDOW))
		end(f, f->state == ENDED || p->tcp.rst ? OVER : ENDED_BY_SERVER, seconds());
}

/* hop lowers the hop limit, the last guard against loops. It returns 0 on success. */
static __always_inline long hop(struct __sk_buff *skb, struct packet *p)
{
	const __u32 ttl = offsetof(struct iphdr, ttl), limit = offsetof(struct ipv6hdr, payload_len);
	struct { __u8 ttl, protocol; __be16 check; } v4 __attribute__((aligned(4)));
	struct { __be16 length; __u8 next, limit; } v6 __attribute__((aligned(4)));
	__u32 check;

	if (!p->ipv4) {
		if (load_words(skb, limit, &v6, sizeof(v6)) || v6.limit-- <= 1)
			return -1;
		return bpf_skb_store_bytes(skb, ETH_HLEN + limit, &v6, sizeof(v6), BPF_F_RECOMPUTE_CSUM); /* no checksum makes up for it */
	}
	if (load_words(skb, ttl, &v4, sizeof(v4)) || v4.ttl-- <= 1)
		return -1;
	check = v4.check + bpf_htons(0x100); /* RFC 1624 */
	v4.check = check + (check >= 0xffff);
	return bpf_skb_store_bytes(skb, ETH_HLEN + ttl, &v4, sizeof(v4), 0);
}

/* fragment_of names the datagram that a packet is a fragment of. */
static __always_inline struct fragment_key fragment_of(struct packet *p)
{
	struct fragment_key k = {.client = p->flow.client, .dialled = p->flow.dialled, .id = p->id};

	if (p->ipv4)
		k.protocol = p->flow.protocol;
	return k;
}

/* note_arrival records how a packet came. */
static __always_inline void note_arrival(struct __sk_buff *skb, struct packet *p, __u16 protocol)
{
	struct arrival_key key = {.client = p->flow.client, .port = p->flow.client_port, .protocol = protocol};
	struct arrival now = {.frontend = p->flow.dialled, .ifindex = skb->ifindex, .port = p->flow.port};

	bpf_map_update_elem(&arrivals, &key, &now, 0);
}

/* to_client sends a packet through the interface that its flow's first packet came from. */
static __always_inline int to_client(struct __sk_buff *skb, struct flow_key *k)
{
	struct arrival_key client = {.client = k->client, .port = k->client_port, .protocol = k->protocol};
	struct arrival *a = bpf_map_lookup_elem(&arrivals, &client);

	count(TO_CLIENT);
	skb->mark = FINISHED;
	return bpf_redirect_neigh(a && a->ifindex != tun_ifindex ? a->ifindex : nic_ifindex, 0, 0, 0);
}

#include "backends.h"

/* odd leaves a packet to the engine that needs a special answer: it is too long for its
 * way, or its hop limit is used up. */
static __always_inline int odd(struct __sk_buff *skb)
{
	if (skb->ifindex == tun_ifindex)
		return TC_ACT_SHOT; /* it comes from there */
	count(CAPTURED_OTHER);
	bpf_tail_call(skb, &engine, 0);
	return TC_ACT_SHOT;
}

/* carry sends a packet to the peer in a slot. */
static __always_inline int carry(struct __sk_buff *skb, struct packet *p, __u32 slot, __be16 port, int relayed)
{
	struct peer *to = bpf_map_lookup_elem(&peers, &slot);
	struct bpf_redir_neigh via = {};

	if (!to || to->way == GONE)
		return pass(PEER_GONE); /* the stack, which knows of no such flow, refuses it */
	if (skb->vlan_present && bpf_skb_vlan_pop(skb))
		return TC_ACT_SHOT;
	if (length(skb, p) > (relayed ? tunnel_mtu(to) : to->mtu) || hop(skb, p))
		return odd(skb);
	count(CARRIED);
	if (p->tcp.syn)
		clamp(skb, p, tunnel_mtu(to)); /* the replies may have to take the tunnel later */
	if (to->way == TRANSLATED)
		return to_server(skb, p, to, port);
	if (to->way != BY_LINK || relayed)
		return enclose(skb, p, to, relayed) ? TC_ACT_SHOT : bpf_redirect_neigh(to->ifindex, 0, 0, 0);
	if (p->ipv4) {
		via.nh_family = AF_INET;
		via.ipv4_nh = to->via4;
	} else {
		via.nh_family = AF_INET6;
		__builtin_memcpy(via.ipv6_nh, &to->via6, sizeof(to->via6));
	}
	return bpf_redirect_neigh(to->ifindex, &via, sizeof(via), 0);
}

/* take_token tells whether one more SYN may go to the engine. All processors share one
 * bucket, since an interface may have one queue or many. In a flood most SYNs find it
 * empty, and need no lock. */
static __always_inline int take_token(void)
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

/* sent tells whether a packet was sent where its flow goes, or its datagram's first
 * fragment went, and returns the verdict. */
static __always_inline int sent(struct __sk_buff *skb, struct packet *p, int *verdict)
{
	struct fragment_key whole = fragment_of(p);
	struct flow *f;
	__u32 slot, *at, relayed = 0;
	__be16 port = 0;

	if (p->fragment == LATER) {
		at = bpf_map_lookup_elem(&fragments, &whole);
		if (!at)
			return 0;
		slot = *at;
	} else {
		f = find_flow(&p->flow);
		if (!f)
			return 0;
		if (skb->ifindex != tun_ifindex && may_revise(p, f) && take_token()) {
			note_arrival(skb, p, IPPROTO_TCP);
			show_engine(skb);
		}
		if (!follow(p, f, seconds()))
			return 0;
		relayed = f->relayed;
		slot = f->peer;
		port = f->port;
		if (p->fragment)
			bpf_map_update_elem(&fragments, &whole, &slot, 0);
	}
	*verdict = slot ? carry(skb, p, slot, port, relayed) : pass(LOCAL);
	return 1;
}

/* is_probe tells whether a port is in the range for probes. Clients use these ports, too. */
static __always_inline int is_probe(struct packet *p, __be16 client_port)
{
	return p->flow.protocol == IPPROTO_TCP && (__u16)(bpf_ntohs(client_port) - probe_port) < probe_ports;
}

/* is_probing tells whether a packet has the marks of a probe, or of the answer to one. Then the host that probes has
 * the address and the port. */
static __always_inline int is_probing(struct packet *p, struct addr *addr, __be16 port)
{
	return p->tcp.window == bpf_htons(probe_window) && is_probe(p, port) && !p->quote && !p->fragment &&
	       (same(&p->flow.client, &p->flow.dialled) || is_node(addr) || bpf_map_lookup_elem(&sources, addr));
}

/* enter counts a connection or UDP flow that a peer has redirected, and records whether replies go back
 * to that peer inside UDP. The engine counts all other flows. */
static __always_inline void enter(struct packet *p, __u32 key)
{
	struct counter *c = bpf_map_lookup_elem(&counters, &key);
	__u32 *back = bpf_map_lookup_elem(&returning, &p->owner);

	if (back && *back != p->back && p->back != BACK_FOR_FLOW)
		*back = p->back;
	if (c)
		__sync_fetch_and_add(&c->entered, 1);
}

/* tally_open counts a flow that a program removes from the map. The router's process
 * counts all others. */
static __always_inline void tally_open(__u32 key, __s32 change)
{
	struct counter *c = bpf_map_lookup_elem(&counters, &key);

	if (c)
		__sync_fetch_and_add(&c->open, change);
}

/* waits tells whether packets of unknown flows still wait at an endpoint. */
static __always_inline int waits(__u32 *until)
{
	if (*until && *until <= bpf_ktime_get_ns() >> 30)
		*until = 0; /* spares others the clock */
	return !!*until;
}

/* may_wait tells whether a packet can wait instead of being refused, while other hosts have yet to be
 * asked about its flow. Its sender repeats it. A reset never waits: nobody answers it, and a client
 * needs it to end an earlier connection in TIME_WAIT on the same ports (RFC 9293, section 3.5.1). */
static __always_inline int may_wait(struct packet *p)
{
	return p->flow.protocol == IPPROTO_TCP && !p->quote && p->fragment != LATER && !opens(p) && !p->tcp.rst;
}

/* held tells whether a packet for a service must wait, since this host does not know its flow. */
static __always_inline int held(struct __sk_buff *skb, struct packet *p, struct service *s)
{
	return may_wait(p) && waits(&s->until) && !is_served_here(skb, p);
}

/* hold_back drops a packet that its sender will repeat, and records its flow: if the flow
 * is gone, its client may have nothing left to repeat, and has to be told. */
static __always_inline int hold_back(struct __sk_buff *skb, struct packet *p)
{
	note_arrival(skb, p, HELD_TCP);
	return drop(HELD);
}

/* find_counterpart sets own to the address that this host has in place of the one that was dialled.
 * It fails unless the peer offers a service there on the packet's port. Later fragments have no port,
 * and may name an extension header for a protocol. */
static __always_inline int find_counterpart(struct packet *p, struct addr *own)
{
	struct counterpart_key key = {.frontend = p->flow.dialled};
	const __u16 port = bpf_ntohs(p->flow.port);
	const int any_protocol = !p->ipv4 && p->flow.protocol == IPPROTO_DSTOPTS;
	struct counterpart *c;

#pragma nounroll
	for (int i = 0; i < MAX_SERVICES; i++) {
		key.index = i;
		c = find(&counterparts, &key.frontend);
		if (!c)
			return 0;
		if ((c->protocol == p->flow.protocol || any_protocol) && (p->fragment == LATER || (c->first_port <= port && port <= c->last_port))) {
			*own = c->own;
			one(own, &p->flow.dialled);
			return 1;
		}
	}
	return 0;
}

/* service_at returns this host's service at an address and the packet's port. */
static __always_inline struct service *service_at(struct packet *p, struct addr *addr)
{
	struct endpoint at = {.addr = *addr, .port = p->flow.port, .protocol = p->flow.protocol, .fragment = p->fragment == LATER};

	return find(&services, &at.addr);
}

/* refuse_foreign decides about a packet for a peer's address that leads to no service here. If this
 * host is a gateway, it may be on its way to that peer. */
static __always_inline int refuse_foreign(struct packet *p)
{
	return p->tunnelled ? drop(NOT_SERVICE) : pass(NOT_SERVICE);
}

/* deliver passes a translated packet to the stack, on an interface. A bridge may have shown the packet
 * to netfilter already, with its outer ends, so there it always begins again. */
static __always_inline int deliver(struct __sk_buff *skb, __u32 ifindex)
{
	struct router *r = router();

	if (ifindex == skb->ifindex && !(r && r->bridged))
		return TC_ACT_UNSPEC;
	skb->mark = FINISHED;
	return bpf_redirect(ifindex, BPF_F_INGRESS);
}

/* may_be_redirected tells whether a packet came by a way that the owner of its address would use. */
static __always_inline int may_be_redirected(struct __sk_buff *skb, struct packet *p)
{
	struct router *r = router();

	return p->tunnelled || !r || !r->node_ifindex || r->node_ifindex == skb->ifindex;
}

/* follow_first_fragment gives a later fragment the inner address of the first one. If it has overtaken
 * that one, the likeliest address has to do. */
static __always_inline int follow_first_fragment(struct packet *p, struct addr *inner)
{
	struct fragment_key whole = fragment_of(p);
	struct addr *first = bpf_map_lookup_elem(&nat_fragments, &whole);

	if (!first)
		return find_counterpart(p, inner);
	*inner = *first;
	return 1;
}

/* note_first_fragment records the address for the later fragments of a datagram. */
static __always_inline void note_first_fragment(struct packet *p, struct addr *addr)
{
	struct fragment_key whole = fragment_of(p);

	bpf_map_update_elem(&nat_fragments, &whole, addr, 0);
}

/* translate_inward gives a packet its inner ends, and delivers it as if its client had dialled there.
 * One that came another way than those of peers stays on its interface, or a stranger could get to a trusted one. */
static __always_inline int translate_inward(struct __sk_buff *skb, struct packet *p, struct flow_key *inner)
{
	__u32 ifindex = skb->ifindex;
	struct service *s;

	if (inner->client_port != p->flow.client_port)
		rewrite_ports(skb, p, inner->client_port, inner->port);
	if (same(&inner->dialled, &p->flow.dialled) && !p->tunnelled)
		return inner->client_port == p->flow.client_port ? TC_ACT_UNSPEC : deliver(skb, ifindex);
	count(FROM_PEER);
	if (p->fragment == FIRST)
		note_first_fragment(p, &inner->dialled);
	rewrite_addr(skb, p, DESTINATION, &inner->dialled);
	if (may_be_redirected(skb, p)) {
		s = service_at(p, &inner->dialled);
		ifindex = s && s->ifindex ? s->ifindex : nic_ifindex;
	}
	return deliver(skb, ifindex);
}

/* serve_here records a packet in its flow's NAT entry, which it adds if there is none, and passes the
 * packet to the stack. */
static __always_inline int serve_here(struct __sk_buff *skb, struct packet *p)
{
	struct nat_summary *sum = summary();
	struct flow_key inner = p->flow;
	enum fate fate = STAY, tracked;
	struct nat_entry *e;
	struct service *s;
	struct router *r;
	struct addr own;

	if (p->fragment == LATER) {
		if (!p->foreign && !p->tunnelled)
			return TC_ACT_UNSPEC;
		if (p->foreign && !follow_first_fragment(p, &inner.dialled))
			return refuse_foreign(p);
		goto translate;
	}
	if (!sum)
		return TC_ACT_SHOT;
	e = find_entry(p, &inner);
	if (!e || opens(p)) {
		own = p->flow.dialled;
		if (p->foreign && !find_counterpart(p, &own))
			return refuse_foreign(p);
		s = service_at(p, &own);
		if (!s)
			return p->foreign ? refuse_foreign(p) : TC_ACT_UNSPEC; /* such as a first fragment for another port */
		if (p->handed && !p->quote && (opens(p) || p->flow.protocol == IPPROTO_UDP))
			enter(p, s->counter);
		if (e && is_closed(e->flags) && !same(&own, &inner.dialled)) { /* the counterpart has changed */
			remove_entry(sum, &inner, e, 0);
			inner = p->flow;
			e = 0;
		}
		if (!e) {
			/* While this host answers for a missing one, it also gets what others redirect to that one. */
			r = router();
			if (p->handed && may_wait(p) && r && waits(&r->held))
				return hold_back(skb, p);
			inner.dialled = own;
			if (!p->quote && !p->tcp.rst) {
				e = add_entry(skb, p, sum, &inner, s->load);
				if (!e)
					count(TABLE_FULL);
			}
			/* Without an entry, only a flow that needs no translation can be served. */
			if (!e)
				return p->foreign || bpf_map_lookup_elem(&nat_entries, &p->flow) ? drop(NO_ENTRY) : TC_ACT_UNSPEC;
			fate = p->foreign || inner.client_port != p->flow.client_port ? QUEUE_DEAR : QUEUE_CHEAP;
		}
		ring_doorbell(sum); /* handshakes count as load */
	}
	fate = forget(skb, fate);
	if (!p->quote)
		sample_client(p, &inner);
	tracked = p->quote ? STAY : track_client(skb, p, sum, e);
	fate = forget(skb, fate ?: tracked);
	if (fate != STAY)
		settle_entry(sum, &inner, e, fate);
translate:
	return translate_inward(skb, p, &inner);
}

/* to_engine lets the engine decide. Without an engine, the kernel serves. */
static __always_inline int to_engine(struct __sk_buff *skb, struct packet *p, struct service *s, struct router *r)
{
	int syn = p->flow.protocol == IPPROTO_TCP && !p->fragment && !p->quote && opens(p);

	if (!lives(r, STALE_NS))
		return pass(FAIL_OPEN);
	/* A flood must not fill the TUN. The kernel can answer it with SYN cookies. */
	if (syn && ((s->servable && r->aside > r->beat) || !take_token()))
		return pass(LIMITED_SYN);
	if (syn && keeps(skb, p, s))
		return pass(LOCAL);
	note_arrival(skb, p, p->flow.protocol);
	/* Otherwise the TUN would write the tag into the packet. */
	if (skb->vlan_present && bpf_skb_vlan_pop(skb))
		return TC_ACT_UNSPEC;
	count(syn ? CAPTURED_SYN : CAPTURED_OTHER);
	bpf_tail_call(skb, &engine, 0);
	return pass(FAIL_OPEN); /* its process has just ended */
}

/* deserted tells whether a connection request comes while this host is starting, before its
 * router and its server are up. No server listens at a peer's address, and a starting host has none. */
static __always_inline int deserted(struct __sk_buff *skb, struct packet *p, struct service *s, struct router *r)
{
	return p->flow.protocol == IPPROTO_TCP && opens(p) && !p->foreign && waits(&s->until) && !lives(r, STALE_NS) && !listens(skb, p, &p->flow);
}

/* stays tells whether a packet whose flow is not in the map goes straight to the stack. */
static __always_inline int stays(struct __sk_buff *skb, struct packet *p)
{
	if (p->flow.protocol != IPPROTO_TCP || p->fragment)
		return p->quote != 0;
	if (!opens(p))
		return 1;
	return is_served_here(skb, p);
}

/* decide decides about a packet for a service whose flow is not in the map. */
static __always_inline int decide(struct __sk_buff *skb, struct packet *p, struct service *s, struct router *r)
{
	if (held(skb, p, s))
		return hold_back(skb, p);
	if (deserted(skb, p, s, r))
		return drop(HELD);
	/* A peer would deliver it on the address's own interface, which its firewall may trust more. */
	if (s->only_there && s->ifindex != skb->ifindex)
		return pass(LOCAL);
	if (stays(skb, p))
		return pass(LOCAL);
	return to_engine(skb, p, s, r);
}

/* is_tag tells whether another tag follows instead of a packet. */
static __always_inline int is_tag(__be16 protocol)
{
	return protocol == bpf_htons(ETH_P_8021Q) || protocol == bpf_htons(ETH_P_8021AD);
}

/* learn lets the kernel handle an error about a packet inside UDP, such as that its path is
 * too narrow (RFC 1191, RFC 8201). The kernel does so only for sockets, and one has
 * tunnel_port. It tells whether the packet is such an error. */
static __always_inline int learn(struct __sk_buff *skb, struct packet *p)
{
	if (!p->quote || p->flow.protocol != IPPROTO_UDP || p->flow.client_port != bpf_htons(tunnel_port) || !is_node(&p->flow.dialled))
		return 0;
	rewrite_ports(skb, p, p->flow.client_port, p->flow.client_port);
	return 1;
}

/* from_service returns the service of this host that the packet comes from, if any. For an
 * error, it is the one that the quoted packet was for. Probes are TCP even at
 * the port of a UDP service. */
static __always_inline struct service *from_service(struct packet *p)
{
	struct endpoint from = {.addr = p->flow.client, .port = p->flow.client_port, .protocol = IPPROTO_TCP};
	struct service *s = find(&services, &from.addr);

	from.protocol = IPPROTO_UDP;
	return s ? s : find(&services, &from.addr);
}

/* answers_probe tells whether the packet answers one of this host's own probes. */
static __always_inline int answers_probe(struct packet *p)
{
	return is_probe(p, p->flow.port) && !p->quote && (is_node(&p->flow.dialled) || same(&p->flow.dialled, &p->flow.client)) &&
	       from_service(p);
}

/* turned returns the flow that an answer belongs to. */
static __always_inline struct flow_key turned(struct flow_key *answer)
{
	struct flow_key k = {
		.client = answer->dialled, .dialled = answer->client,
		.client_port = answer->port, .port = answer->client_port, .protocol = answer->protocol,
	};

	return k;
}

/* transmit sends an answer that came back inside UDP to its client, if the sender serves
 * the flow for this host. No other packets from peers leave here. */
static __always_inline int transmit(struct __sk_buff *skb, struct packet *p, __u32 sender)
{
	struct flow_key k = turned(&p->flow), *first;
	struct fragment_key whole = fragment_of(p);
	struct flow *f;

	if (answers_probe(p))
		bpf_tail_call(skb, &engine, 0);
	if (p->fragment == LATER && (first = bpf_map_lookup_elem(&answers, &whole)))
		k = *first;
	f = bpf_map_lookup_elem(&flows, &k);
	if (!f || f->peer != sender || hop(skb, p))
		return drop(UNSOLICITED);
	if (p->fragment == FIRST)
		bpf_map_update_elem(&answers, &whole, &k, 0);
	if (p->tcp.syn)
		f->answered = 1;
	if (is_marked(p) || ((p->tcp.syn || p->tcp.rst) && is_watched(f)))
		show_engine(skb);
	return to_client(skb, &k);
}

/* find_owner tells whether a packet is for a peer's address, and records that in it. s is the service
 * there, if this host has one. */
static __always_inline int find_owner(struct __sk_buff *skb, struct packet *p, struct service *s)
{
	__u32 *owner = s ? 0 : find(&peer_addrs, &p->flow.dialled);

	p->owner = forget(skb, owner ? *owner : 0);
	p->foreign = forget(skb, s ? s->taken_over : !!owner);
	return p->foreign;
}

static __always_inline int is_probe_syn(struct packet *p) { return opens(p) && is_probing(p, &p->flow.client, p->flow.client_port); }

/* take_probe gives a peer's probe to the router, which answers it. Without a router it is lost. */
static __always_inline int take_probe(struct __sk_buff *skb)
{
	if (!skb->vlan_present || !bpf_skb_vlan_pop(skb))
		bpf_tail_call(skb, &engine, 0);
	return TC_ACT_SHOT;
}

/* from_peer decides about a packet that a peer has sent inside UDP. */
static __always_inline int from_peer(struct __sk_buff *skb, struct packet *p, __u32 sender)
{
	struct service *s;

	if (is_probe_syn(p))
		return take_probe(skb);
	p->handed = p->tunnelled = 1;
	if (find_owner(skb, p, 0))
		return SERVE_HERE;
	s = service_at(p, &p->flow.dialled);
	return s && s->shared_mtu ? SERVE_HERE : transmit(skb, p, sender);
}

/* endpoint_of returns the endpoint that a packet is for. */
static __always_inline struct endpoint endpoint_of(struct packet *p)
{
	struct endpoint to = {
		.addr = p->flow.dialled, .port = p->fragment ? 0 : p->flow.port,
		.protocol = p->flow.protocol, .fragment = !!p->fragment,
	};

	return to;
}

/* given_back decides about packets that the engine has given back. */
static __always_inline int given_back(struct __sk_buff *skb, struct packet *p)
{
	struct endpoint to;
	struct service *s;

	skb->mark = 0;
	bpf_skb_change_type(skb, PACKET_HOST);
	if (!parse(skb, p))
		return TC_ACT_UNSPEC;
	to = endpoint_of(p);
	s = find(&services, &to.addr);
	if (!s) /* a takeover has just ended */
		return find_owner(skb, p, 0) ? SERVE_HERE : TC_ACT_UNSPEC;
	find_owner(skb, p, s);
	return held(skb, p, s) ? hold_back(skb, p) : SERVE_HERE;
}

/* classify decides about packets from the network. A service may also be dialled at the address of a
 * missing peer, which this host has taken over. */
static __always_inline int classify(struct __sk_buff *skb, struct packet *p)
{
	struct endpoint to;
	struct source *from;
	struct router *r;
	struct service *s;
	int verdict, alone;

	if (skb->mark == GIVEN_BACK)
		return given_back(skb, p);
	/* Frames for other hosts are seen here too. */
	if (skb->pkt_type != PACKET_HOST)
		return TC_ACT_UNSPEC;
	/* So are frames of VLANs, before they get to their own interface. A priority tag
	 * names no VLAN. The kernel has removed the outermost tag from the frame. */
	if (skb->vlan_present && (skb->vlan_tci & VLAN_ID || is_tag(skb->protocol)))
		return pass(TAGGED);
	if (!parse(skb, p))
		return pass(NOT_SERVICE);
	if (is_tunnelled(p)) {
		from = disclose(skb, p, &verdict);
		return from ? from_peer(skb, p, from->peer) : verdict;
	}
	if (learn(skb, p))
		return TC_ACT_UNSPEC;
	r = router();
	/* The engine puts fragments in order, since only the first one has ports. */
	alone = !p->fragment || !lives(r, STALE_NS);
	if (alone && from_server(skb, p, &verdict))
		return verdict;
	to = endpoint_of(p);
	s = find(&services, &to.addr);
	find_owner(skb, p, s);
	if (s) {
		if (!alone || !sent(skb, p, &verdict))
			verdict = decide(skb, p, s, r);
		return verdict == TC_ACT_UNSPEC ? SERVE_HERE : verdict;
	}
	if (p->foreign) {
		p->handed = 1;
		return is_probe_syn(p) ? take_probe(skb) : SERVE_HERE;
	}
	count(NOT_SERVICE);
	if (answers_probe(p) && !(skb->vlan_present && bpf_skb_vlan_pop(skb)))
		bpf_tail_call(skb, &engine, 0);
	return TC_ACT_UNSPEC;
}

SEC("tc")
int ingress(struct __sk_buff *skb)
{
	struct packet p;
	int verdict;

	if (skb->mark == FINISHED) {
		skb->mark = 0;
		bpf_skb_change_type(skb, PACKET_HOST);
		return TC_ACT_UNSPEC;
	}
	verdict = classify(skb, &p);
	return verdict == SERVE_HERE ? serve_here(skb, &p) : verdict;
}

/* The path to the engine belongs to its process. When that ends, the path is gone at once,
 * since no process has the map engine open any more, and the kernel serves by itself. */
SEC("tc")
int into_tun(struct __sk_buff *skb)
{
	return bpf_redirect(tun_ifindex, 0);
}

/* give_back passes a packet to the stack as if it came from an interface. */
static __always_inline int give_back(struct __sk_buff *skb, __u32 ifindex)
{
	skb->mark = GIVEN_BACK;
	return bpf_redirect(ifindex, BPF_F_INGRESS);
}

/* late tells whether the kernel served a SYN while the engine was away, and the engine decided
 * about an earlier copy of it. The connection stays, and the engine's flow is removed. */
static __always_inline int late(struct __sk_buff *skb, struct packet *p)
{
	struct flow *f;

	if (p->flow.protocol != IPPROTO_TCP || p->fragment || p->quote || !opens(p) || !is_served_here(skb, p))
		return 0;
	f = bpf_map_lookup_elem(&flows, &p->flow);
	if (!f)
		return 1;
	if (f->state <= OPEN)
		tally(f->counter, -1);
	tally_open(f->counter, -1);
	vacate(p, f);
	remove_flow(&p->flow);
	return 1;
}

/* send_probe sends a probe or the answer to one as PROBE_SLOT says: to a peer, or else like a reply to a client. It
 * needs no flow, so that probes still work when the map is full. */
static __always_inline int send_probe(struct __sk_buff *skb, struct packet *p)
{
	__u32 slot = PROBE_SLOT;
	struct peer *to = bpf_map_lookup_elem(&peers, &slot);

	if (!to)
		return TC_ACT_SHOT;
	return to->way == GONE ? bpf_redirect_neigh(to->ifindex, 0, 0, 0) : carry(skb, p, slot, 0, 0);
}

/* returned handles packets that the engine writes to the TUN: its own answers, such as ICMP
 * errors and resets; packets of flows that are now in the map; and packets that stay here.
 * Those return to the interface that they came from, as if they had never left, so that
 * firewalls and reverse path filters see what they expect. */
SEC("tc")
int returned(struct __sk_buff *skb)
{
	struct arrival_key from = {};
	struct packet p;
	struct flow_key k;
	struct arrival *a;
	__be16 type = skb->protocol;
	int verdict;

	/* From here on it is a frame like any other. */
	if (bpf_skb_change_head(skb, ETH_HLEN, 0) ||
	    bpf_skb_store_bytes(skb, offsetof(struct ethhdr, h_proto), &type, sizeof(type), 0) || !parse(skb, &p))
		return TC_ACT_SHOT;
	if (is_probe_syn(&p) || (p.tcp.rst && is_probing(&p, &p.flow.dialled, p.flow.port)))
		return send_probe(skb, &p);
	if (from_service(&p)) {
		k = turned(&p.flow);
		return to_client(skb, &k);
	}
	from.client = p.flow.client;
	from.port = p.flow.client_port;
	from.protocol = p.flow.protocol;
	a = bpf_map_lookup_elem(&arrivals, &from);
	if (!late(skb, &p) && sent(skb, &p, &verdict) && verdict != TC_ACT_UNSPEC)
		return verdict;
	if (from_server(skb, &p, &verdict))
		return verdict;
	return give_back(skb, a && a->ifindex && a->ifindex != skb->ifindex ? a->ifindex : nic_ifindex);
}

/* Why a reply must pass its entry host. */
enum detour { NO_DETOUR, RELAYED, REFUSED, REJECTED };

/* send_reply lets a reply leave, or sends it through the host at whose address its flow was dialled. */
static __always_inline int send_reply(struct __sk_buff *skb, struct packet *p, struct flow_key *outer, enum detour detour)
{
	__u32 *owner = find(&peer_addrs, &outer->dialled), *returns, slot = owner ? *owner : 0, back;
	struct peer *to = bpf_map_lookup_elem(&peers, &slot);

	if (!slot && detour == REFUSED && lives(router(), STALE_NS) && take_token()) {
		mark_reset(skb, p, REFUSAL_WINDOW);
		show_engine(skb);
	}
	returns = bpf_map_lookup_elem(&returning, &slot);
	if (!slot || !to || !returns)
		return TC_ACT_UNSPEC;
	back = *returns || (detour == RELAYED && to->way != GONE);
	if (quotes_syn(skb, p)) /* its client then repeats it, and the entry host finds this one silent */
		return TC_ACT_SHOT;
	if (detour >= REFUSED && to->way != GONE && !to->no_relay) {
		mark_reset(skb, p, detour == REFUSED ? REFUSAL_WINDOW : REJECTION_WINDOW);
		back = 1;
	}
	back = forget(skb, back);
	if (p->tcp.syn)
		clamp(skb, p, tunnel_mtu(to)); /* the client's packets may have to take the tunnel later */
	if (!back)
		return TC_ACT_UNSPEC;
	/* All fragments go the same way, or later ones would overtake the first. */
	if (p->fragment || length(skb, p) > tunnel_mtu(to))
		return odd(skb);
	return enclose(skb, p, to, 0) ? TC_ACT_SHOT : bpf_redirect_neigh(to->ifindex, 0, 0, 0);
}

/* track_reply records a reply in its flow's NAT entry, if there is one, and turns the flow's inner ends
 * into the outer ones. */
static __always_inline enum detour track_reply(struct __sk_buff *skb, struct packet *p, struct flow_key *ends)
{
	struct nat_summary *sum = summary();
	struct nat_entry *e = sum && *port_in_use(sum, ends->port) ? bpf_map_lookup_elem(&nat_entries, ends) : 0;
	enum detour detour;
	struct addr frontend;
	__be16 client_port;
	enum fate fate;

	if (!e)
		return NO_DETOUR;
	frontend = e->frontend;
	client_port = e->client_port;
	if (!p->quote)
		sample_server(p, skb->len - ETH_HLEN, e->server_seq, ends, e->load, same(&frontend, &ends->dialled) ? 0 : SAMPLE_REDIRECTED);
	detour = e->flags & NAT_RELAYED ? RELAYED : NO_DETOUR;
	if (answers_syn(p) && is_evictable(e->flags))
		detour = listens(skb, p, ends) ? REJECTED : REFUSED;
	detour = forget(skb, detour);
	fate = forget(skb, p->quote ? STAY : track_server(skb, p, sum, e));
	if (fate != STAY)
		settle_entry(sum, ends, e, fate);
	ends->dialled = frontend;
	ends->client_port = client_port;
	return detour;
}

/* egress gives a reply of this host's servers its outer ends. */
SEC("tc")
int egress(struct __sk_buff *skb)
{
	struct fragment_key whole;
	enum detour detour = NO_DETOUR;
	struct flow_key outer;
	struct service *s;
	struct addr *first;
	struct packet p;

	if (skb->mark == FINISHED) {
		skb->mark = 0;
		return TC_ACT_UNSPEC;
	}
	/* A frame of a VLAN has passed the program of the VLAN's interface. */
	if ((skb->vlan_present && skb->vlan_tci & VLAN_ID) || !parse(skb, &p))
		return TC_ACT_UNSPEC;
	/* The client's packets may come through the tunnel, if it has dialled an address that peers have, too. */
	s = p.tcp.syn && p.tcp.ack ? from_service(&p) : 0;
	if (s && s->shared_mtu)
		clamp(skb, &p, s->shared_mtu);
	outer = turned(&p.flow);
	if (p.fragment == LATER) {
		whole = fragment_of(&p);
		first = bpf_map_lookup_elem(&nat_fragments, &whole);
		if (first)
			outer.dialled = *first;
	} else {
		detour = track_reply(skb, &p, &outer);
	}
	if (p.fragment == FIRST) /* even if it is not translated: an earlier datagram had the same number */
		note_first_fragment(&p, &outer.dialled);
	if (outer.client_port != p.flow.port)
		rewrite_ports(skb, &p, outer.port, outer.client_port);
	if (!same(&outer.dialled, &p.flow.client))
		rewrite_addr(skb, &p, SOURCE, &outer.dialled);
	else if (detour == NO_DETOUR)
		return TC_ACT_UNSPEC;
	return send_reply(skb, &p, &outer, detour);
}
