/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/* probes.h: recognizes and sends the probes with which routers test the paths between them. */

/* is_probe_port tells whether a port is in the range for probes. Clients use these ports, too. */
static __always_inline int is_probe_port(struct packet *p, __be16 client_port)
{
	return p->flow.protocol == IPPROTO_TCP && (__u16)(bpf_ntohs(client_port) - first_probe_port) < probe_port_count;
}

static __always_inline int is_foreign_source(struct addr *addr)
{
	struct addr source4 = foreign_source4;
	struct addr source6 = foreign_source6;

	return addr_equal(addr, &source4) || addr_equal(addr, &source6);
}

/* has_only_flags tells whether a segment has these flags and no others. That is how the router's process knows probes
 * and their replies. It would give any other segment to the engine, which expects neither. */
static __always_inline int has_only_flags(struct packet *p, __be32 flags)
{
	const __be32 all_flags = bpf_htonl(0x00ff0000);

	return (tcp_flag_word(&p->tcp) & all_flags) == flags;
}

/* is_probe tells whether a packet has the marks of a probe, or of the reply to one. addr and port are
 * those of the host that probes. */
static __always_inline int is_probe(struct packet *p, struct addr *addr, __be16 port)
{
	if (p->tcp.window != bpf_htons(probe_window) || !is_probe_port(p, port))
		return 0;
	if (p->quote_off || p->fragment)
		return 0;
	/* A client's packet may have these marks by chance. But it does not come from the frontend itself, from
	 * the foreign source, nor from the node address of this host or of a peer. */
	return addr_equal(&p->flow.client, &p->flow.frontend) ||
	       is_foreign_source(addr) ||
	       is_node_addr(addr) ||
	       lookup_by_copy(&tunnel_sources, addr);
}

/* is_probe_reply tells whether a packet is the reply to one of this host's own probes. */
static __always_inline int is_probe_reply(struct packet *p)
{
	/* In a reply, the field frontend has the destination, and client the source. */
	struct addr *destination = &p->flow.frontend;
	struct addr *source = &p->flow.client;

	if (p->tcp.window != bpf_htons(probe_window) || !is_probe_port(p, p->flow.frontend_port) || p->fragment)
		return 0;
	if (!has_only_flags(p, TCP_FLAG_RST | TCP_FLAG_ACK))
		return 0;
	if (!is_node_addr(destination) && !addr_equal(destination, source))
		return 0;
	return !!lookup_source_service(p);
}

/* is_probe_syn tells whether a packet is a probe. */
static __always_inline int is_probe_syn(struct packet *p)
{
	return has_only_flags(p, TCP_FLAG_SYN) && is_probe(p, &p->flow.client, p->flow.client_port);
}

/* is_probe_reset tells whether a packet is the reset with which a router replies to a probe. */
static __always_inline int is_probe_reset(struct packet *p)
{
	return has_only_flags(p, TCP_FLAG_RST | TCP_FLAG_ACK) && is_probe(p, &p->flow.frontend, p->flow.frontend_port);
}

/* capture_probe passes a peer's probe or invitation to the router. Without a router it is dropped. */
static __always_inline int capture_probe(struct __sk_buff *skb)
{
	bpf_tail_call(skb, &engine_prog, 0);
	return TC_ACT_SHOT;
}

/* suits_counterparts tells whether a packet for a peer's frontend came by the interface on which the clients of all its
 * counterparts arrive. One probe stands for all services at the frontend. */
VERIFIED_ALONE int suits_counterparts(struct __sk_buff *skb, struct packet *p)
{
	struct counterpart_key key = {};
	struct endpoint own = {.fragment = 1};
	struct counterpart *c;
	struct service *s;

	if (!p)
		return 0;
	key.frontend = p->flow.frontend;
#pragma nounroll
	for (int i = 0; i < MAX_SERVICES; i++) {
		key.index = i;
		c = lookup_addr_or_prefix(&counterparts, &key.frontend);
		if (!c)
			break;
		own.addr = c->own;
		own.protocol = c->protocol;
		s = lookup_addr_or_prefix(&services, &own.addr);
		if (s && came_by_other_link(skb, p, s))
			return 0;
	}
	return 1;
}

/* send_probe sends a probe or the reply to one on the path that the router's process has recorded for it: to a peer,
 * or else like a reply to a client. It needs no flow, so that probes still work when the map is full. */
static __always_inline int send_probe(struct __sk_buff *skb, struct packet *p)
{
	struct probe_key key = {.flow = p->flow, .seq = p->tcp.seq, .ack = p->tcp.ack_seq};
	struct peer *to = bpf_map_lookup_elem(&probe_paths, &key);
	int verdict;

	if (!to)
		return drop(STAT_NO_INTERFACE);
	if (to->mode == MODE_NONE)
		verdict = send_to_neighbour(skb, to->ifindex, 0);
	else
		verdict = forward_to_peer(skb, p, to, 0);
	bpf_map_delete_elem(&probe_paths, &key);
	return verdict;
}
