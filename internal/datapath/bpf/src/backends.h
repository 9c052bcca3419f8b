/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * backends.h: flows to servers whose hosts run no router. Both addresses of their packets
 * are translated (twice NAT, RFC 2663, section 4.4): such a server sees this host as its
 * client, and answers to a port that stands for the flow.
 */

/* Identifies the packets of a server to this host. */
struct session_key {
	struct addr server;
	__be16 port, own; /* the server's port, and this host's */
	__u32 protocol;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 17);
	__type(key, struct session_key);
	__type(value, struct flow_key);
} sessions SEC(".maps");

/* The range of this host's ports that stand for flows. Set by the loader. */
const volatile __u16 first_port = 0, last_port = 0;

/* to_server sends a client's packet to a server, from the port that stands for the flow. */
static __always_inline int to_server(struct __sk_buff *skb, struct packet *p, struct peer *to, __be16 port)
{
	sample_client(p, &p->flow);
	rewrite_addr(skb, p, SOURCE, &to->own);
	rewrite_addr(skb, p, DESTINATION, &to->node);
	rewrite_ports(skb, p, port, to->port);
	return bpf_redirect_neigh(to->ifindex, 0, 0, 0);
}

/* vacate frees the port of a flow that has not reached its server. */
static __always_inline void vacate(struct packet *p, struct flow *f)
{
	struct session_key k = {.own = f->port, .protocol = p->flow.protocol};
	__u32 slot = f->peer;
	struct peer *to = bpf_map_lookup_elem(&peers, &slot);

	if (!f->port || !to)
		return;
	k.server = to->node;
	k.port = to->port;
	bpf_map_delete_elem(&sessions, &k);
}

/* from_server sends a server's packet to the client of its flow, if there is one. */
static __always_inline int from_server(struct __sk_buff *skb, struct packet *p, int *verdict)
{
	struct session_key k = {.server = p->flow.client, .port = p->flow.client_port, .own = p->flow.port, .protocol = p->flow.protocol};
	struct fragment_key whole = fragment_of(p);
	struct flow_key *to;
	struct flow *f;
	struct peer *peer;
	__u32 slot;
	int refused;

	if (p->fragment == LATER)
		to = bpf_map_lookup_elem(&answers, &whole);
	else if (bpf_ntohs(p->flow.port) >= first_port && bpf_ntohs(p->flow.port) <= last_port)
		to = bpf_map_lookup_elem(&sessions, &k);
	else
		return 0;
	f = to ? bpf_map_lookup_elem(&flows, to) : 0;
	if (!f || (p->fragment != LATER && f->port != p->flow.port))
		return 0; /* over, or another server's by now */
	if (p->fragment == FIRST)
		bpf_map_update_elem(&answers, &whole, to, 0);
	if (p->tcp.syn || p->tcp.fin || p->tcp.rst)
		sample_server(p, received_length(skb, p), f->answer + 1, to, f->counter, SAMPLE_BACKEND | SAMPLE_REDIRECTED);
	refused = forget(skb, f->state == OPENING && answers_syn(p) && bpf_ntohl(p->tcp.ack_seq) == f->isn + 1);
	follow_server(p, f);
	*verdict = TC_ACT_SHOT;
	if (hop(skb, p))
		return 1;
	slot = f->peer;
	peer = bpf_map_lookup_elem(&peers, &slot);
	if (p->tcp.syn && peer)
		clamp(skb, p, peer->mtu);
	rewrite_addr(skb, p, SOURCE, &to->dialled);
	rewrite_addr(skb, p, DESTINATION, &to->client);
	rewrite_ports(skb, p, to->port, to->client_port);
	if (p->tcp.syn)
		f->answered = 1;
	if (refused)
		mark_reset(skb, p, REFUSAL_WINDOW);
	if (refused || (p->tcp.syn && is_watched(f)))
		show_engine(skb);
	*verdict = to_client(skb, to);
	return 1;
}
