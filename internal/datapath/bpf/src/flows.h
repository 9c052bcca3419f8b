/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/* flows.h: tracks and counts the flows of the map flows, for which this host is the entry host. */

/* add_live_flows changes the count that policies use: it adds a flow that begins, or subtracts one that
 * closes. */
static __always_inline void add_live_flows(__u32 key, __s32 change)
{
	struct counter *c = bpf_map_lookup_elem(&counters, &key);

	if (c)
		__sync_fetch_and_add(&c->live, change);
}

/* add_open_flows counts a flow that a program deletes from the map. The router's process counts all
 * others. */
static __always_inline void add_open_flows(__u32 key, __s32 change)
{
	struct counter *c = bpf_map_lookup_elem(&counters, &key);

	if (c)
		__sync_fetch_and_add(&c->open, change);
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

/* flow_track_datagram records a request of a flow of the map. The engine decides what follows from that. */
static __always_inline void flow_track_datagram(struct packet *p, struct flow *f)
{
	const __u32 now = udp_ticks();

	if (f->last_seen != now)
		f->last_seen = now;
	if (f->datagrams < SESSION_DATAGRAMS && has_own_header(p))
		f->datagrams++;
}

/* flow_track_reply records a relayed reply of a UDP flow. It is not counted, or a lookup would pass for a session. */
static __always_inline void flow_track_reply(struct packet *p, struct flow *f)
{
	f->last_seen = udp_ticks();
	if (has_own_header(p))
		f->seen_reply = 1;
}

/* flow_mark_reset_earlier records that a client resets an earlier connection on the flow's ports. That tells the
 * engine why the client retransmits its SYN. */
static __always_inline void flow_mark_reset_earlier(struct flow *f)
{
	f->reset_earlier = 1;
	f->many_syns = 1;
}

/* flow_track_client tells whether a client's packet belongs to the flow that has its tuple, and updates the
 * flow's state.
 *
 * A SYN on the ports of a known flow always belongs to it, and the serving host's TCP decides about the SYN
 * (RFC 5961, section 4). So nobody can move a connection by forging packets blindly. */
static __always_inline int flow_track_client(struct packet *p, struct flow *f, __u32 now)
{
	if (p->flow.protocol == IPPROTO_UDP) {
		flow_track_datagram(p, f);
		return 1;
	}
	/* This SYN begins another connection on the same ports, unless it or the FIN was forged. */
	if (f->state == FLOW_CLOSING && is_syn(p)) {
		f->state = FLOW_OPEN;
		f->since = now;
		add_live_flows(f->counter, 1);
		count_port_reuse(p);
	}
	if (f->last_seen != now)
		f->last_seen = now;
	if (f->state == FLOW_OPENING && has_own_header(p)) {
		const int continues_syn = bpf_ntohl(p->tcp.seq) - f->client_seq - 1 < SEQ_WINDOW;

		/* If the serving host still has an earlier connection on these ports, the client must reset that
		 * connection, with its sequence number (RFC 9293, section 3.5.1). So a reset that does not continue
		 * the SYN belongs to the flow, too. */
		if (p->tcp.rst && !continues_syn) {
			flow_mark_reset_earlier(f);
			return 1;
		}
		if (is_syn(p)) {
			f->many_syns |= f->client_seq != bpf_ntohl(p->tcp.seq);
			f->client_seq = bpf_ntohl(p->tcp.seq);
			f->reset_earlier = 0;
			return 1;
		}
		/* The SYN may have been forged, on the ports of a connection that this host serves without a socket
		 * in this namespace. That connection's packets do not continue the SYN, and must stay here. But
		 * after several SYNs, or such a reset, the true one is unknown, and any packet belongs to the flow. */
		if (!continues_syn && !f->many_syns)
			return 0;
		f->state = FLOW_OPEN;
		if (!p->tcp.rst)
			count_handshake(f);
	}
	if (is_fin_or_reset(p) && f->state != FLOW_CLOSING) {
		add_live_flows(f->counter, -1);
		f->state = FLOW_CLOSING;
		f->since = now;
	}
	return 1;
}
