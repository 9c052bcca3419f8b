/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/* handshake.h: shows the engine the handshakes that it may give to another host; see dpr/redispatch.go. */

/* The window of a reset from a host where no server listens, and of one from its firewall. */
#define REFUSAL_WINDOW 0xca80
#define REJECTION_WINDOW 0xca82

/* answers_syn tells whether a packet is the reset with which a stack answers a SYN (RFC 9293, section 3.10.7.1). */
static __always_inline int answers_syn(struct packet *p) { return p->tcp.rst && p->tcp.ack && !p->tcp.seq; }

static __always_inline int is_marked(struct packet *p)
{
	return answers_syn(p) && (p->tcp.window == bpf_htons(REFUSAL_WINDOW) || p->tcp.window == bpf_htons(REJECTION_WINDOW));
}

/* quotes_syn tells whether a packet is an ICMP error about a client's SYN. */
static __always_inline int quotes_syn(struct __sk_buff *skb, struct packet *p)
{
	const __u32 flags_offset = 13, syn = 0x02, ack = 0x10;
	__u8 flags = 0;

	if (!p->quote || p->flow.protocol != IPPROTO_TCP)
		return 0;
	load(skb, p->quoted_transport + flags_offset, &flags, sizeof(flags));
	return (flags & (syn | ack)) == syn;
}

static __always_inline void mark_reset(struct __sk_buff *skb, struct packet *p, __u16 mark)
{
	__be16 window = bpf_htons(mark);

	bpf_skb_store_bytes(skb, ETH_HLEN + p->transport + offsetof(struct tcphdr, window), &window, sizeof(window), 0);
	bpf_l4_csum_replace(skb, ETH_HLEN + p->transport + offsetof(struct tcphdr, check), p->tcp.window, window, sizeof(window));
}

/* show_engine gives a packet to the engine. It returns only if that is away, or has just given the packet back. */
static __always_inline void show_engine(struct __sk_buff *skb)
{
	if (skb->ifindex == tun_ifindex || !lives(router(), STALE_NS) || (skb->vlan_present && bpf_skb_vlan_pop(skb)))
		return;
	count(CAPTURED_OTHER);
	bpf_tail_call(skb, &engine, 0);
}

/* is_watched tells whether the engine waits for a flow's handshake. */
static __always_inline int is_watched(struct flow *f) { return f->relayed && f->state == OPENING; }

/* may_revise tells whether a client's packet may make the engine choose again: it repeats a SYN, continues a
 * watched handshake, or opens another connection to a host that must get none. */
static __always_inline int may_revise(struct packet *p, struct flow *f)
{
	__u32 key = f->counter;
	struct counter *c;

	if (f->state == OPEN || !f->peer || p->flow.protocol != IPPROTO_TCP || p->quote || p->fragment)
		return 0;
	if (f->state == OPENING)
		return opens(p) || f->relayed;
	c = opens(p) && !f->port ? bpf_map_lookup_elem(&counters, &key) : 0;
	return c && c->avoid;
}

/* count_completed counts a handshake that has needed no help. */
static __always_inline void count_completed(struct flow *f)
{
	__u32 key = f->counter;
	__u64 path = f->path;
	struct counter *c = f->relayed ? 0 : bpf_map_lookup_elem(&counters, &key);

	barrier_var(path);
	if (c)
		__sync_fetch_and_add(&c->completed[path % PATHS], 1);
}
