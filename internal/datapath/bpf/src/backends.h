/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * backends.h: flows to NAT backends, which are servers whose hosts run no router. Both addresses of
 * their packets are translated (twice NAT, RFC 2663, section 4.4): a backend sees this host as its
 * client, and replies to a port that identifies the flow.
 */

/* Identifies a flow in its backend's replies. */
struct backend_port_key {
	struct addr backend;
	__be16 backend_port, nat_port;
	__u32 protocol;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 17);
	__type(key, struct backend_port_key);
	__type(value, struct flow_key);
} backend_ports SEC(".maps");

/* The range of this host's source ports towards backends. Set by the loader. */
const volatile __u16 first_nat_port = 0, last_nat_port = 0;

/* forward_to_backend sends a client's packet to a backend, from the flow's NAT port. */
static __always_inline int forward_to_backend(struct __sk_buff *skb, struct packet *p, struct peer *to, __be16 port)
{
	sample_client_segment(p, &p->flow);
	rewrite_addr(skb, p, SOURCE, &to->nat_source);
	rewrite_addr(skb, p, DESTINATION, &to->addr);
	rewrite_ports(skb, p, port, to->backend_port);
	return bpf_redirect_neigh(to->ifindex, 0, 0, 0);
}

/* free_backend_port frees the NAT port of a flow that has not reached its backend. */
static __always_inline void free_backend_port(struct packet *p, struct flow *f)
{
	struct backend_port_key k = {.nat_port = f->nat_port, .protocol = p->flow.protocol};
	__u32 slot = f->peer;
	struct peer *to = bpf_map_lookup_elem(&peers, &slot);

	if (!f->nat_port || !to)
		return;
	k.backend = to->addr;
	k.backend_port = to->backend_port;
	bpf_map_delete_elem(&backend_ports, &k);
}

/* forward_backend_reply sends a backend's packet to the client of its flow. It returns 0 if there is no
 * such flow, and otherwise sets the verdict. */
static __always_inline int forward_backend_reply(struct __sk_buff *skb, struct packet *p, int *verdict)
{
	struct backend_port_key k = {
		.backend = p->flow.client, .backend_port = p->flow.client_port,
		.nat_port = p->flow.frontend_port, .protocol = p->flow.protocol,
	};
	struct frag_key frag_key = frag_key_of(p);
	struct flow_key *key;
	struct flow *f;
	struct peer *peer;
	__u32 slot;
	int refused;

	if (p->fragment == FRAG_LATER)
		key = bpf_map_lookup_elem(&reply_frags, &frag_key);
	else if (bpf_ntohs(p->flow.frontend_port) >= first_nat_port && bpf_ntohs(p->flow.frontend_port) <= last_nat_port)
		key = bpf_map_lookup_elem(&backend_ports, &k);
	else
		return 0;
	f = key ? bpf_map_lookup_elem(&flows, key) : 0;
	if (!f || (p->fragment != FRAG_LATER && f->nat_port != p->flow.frontend_port))
		return 0; /* deleted, or sent to another backend since */
	if (p->fragment == FRAG_FIRST)
		bpf_map_update_elem(&reply_frags, &frag_key, key, 0);
	if (p->tcp.syn || p->tcp.fin || p->tcp.rst)
		sample_server_segment(p, received_length(skb, p), f->server_seq + 1, key, f->counter, SAMPLE_BACKEND | SAMPLE_REDIRECTED);
	refused = hide_from_verifier(skb, f->state == FLOW_OPENING && is_syn_reset(p) && bpf_ntohl(p->tcp.ack_seq) == f->client_seq + 1);
	flow_track_backend(p, f);
	*verdict = TC_ACT_SHOT;
	if (decrement_ttl(skb, p))
		return 1;
	slot = f->peer;
	peer = bpf_map_lookup_elem(&peers, &slot);
	if (p->tcp.syn && peer)
		clamp_mss(skb, p, peer->mtu);
	rewrite_addr(skb, p, SOURCE, &key->frontend);
	rewrite_addr(skb, p, DESTINATION, &key->client);
	rewrite_ports(skb, p, key->frontend_port, key->client_port);
	if (p->tcp.syn)
		f->seen_reply = 1;
	if (refused)
		mark_reset(skb, p, REFUSAL_WINDOW);
	if (refused || (p->tcp.syn && awaits_handshake(f)))
		capture_handshake(skb);
	*verdict = send_to_client(skb, key);
	return 1;
}
