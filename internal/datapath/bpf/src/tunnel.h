/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * tunnel.h: packets between hosts that cannot use the link directly. They go inside Generic
 * UDP Encapsulation (draft-ietf-intarea-gue, variant 0) with a private field of 12 bytes.
 * Its cookie proves that the sender is a member of the cluster, like that of RFC 3931,
 * section 4.1.2.2. It is the same for all packets from one host to another.
 */

struct gue {
	__u8 hlen;  /* length of the private field, in words of 4 bytes */
	__u8 proto; /* protocol of the packet inside */
	__be16 flags;
	__u8 hops, key;
	__u8 back; /* which replies must come back inside UDP: none, BACK_FOR_ALL or BACK_FOR_FLOW */
	__u8 zero;
	__u32 cookie[2]; /* 64 bits, aligned to 32 */
};

#define GUE_HLEN 3
#define GUE_CONTROL 0x20 /* a flag beside hlen: a message for the router follows */
#define GUE_CONTROL_TYPE 255
#define BACK_FOR_ALL 1
#define BACK_FOR_FLOW 2

struct outer4 {
	struct iphdr ip;
	struct udphdr udp;
	struct gue gue;
};

struct outer6 {
	struct ipv6hdr ip;
	struct udphdr udp;
	struct gue gue;
};

#define TTL 64
#define IPV4_DF 0x4000
#define ECN 3
#define ECN_CE 3

#ifndef BPF_F_ADJ_ROOM_DECAP_L3_IPV4 /* Linux 6.3; before, a packet keeps its family's ethertype */
#define BPF_F_ADJ_ROOM_DECAP_L3_IPV4 (1ULL << 7)
#define BPF_F_ADJ_ROOM_DECAP_L3_IPV6 (1ULL << 8)
#endif

/* This host's end of all tunnels. Set by the loader, as the cookie's key. */
const volatile struct addr node = {};
const volatile __u16 tunnel_port = 0;
const volatile __u8 key_id = 0;

/* tos returns the DSCP and ECN byte, which is copied to the outer header (RFC 2983, RFC
 * 6040). */
static __always_inline __u8 tos(struct __sk_buff *skb, struct packet *p)
{
	__be16 word = 0;

	load(skb, 0, &word, sizeof(word));
	return p->ipv4 ? bpf_ntohs(word) & 0xff : bpf_ntohs(word) >> 4 & 0xff;
}

/* length returns the length of the longest packet that will be sent for this one. For a
 * super-frame these are its segments. */
static __always_inline __u32 length(struct __sk_buff *skb, struct packet *p)
{
	if (!skb->gso_size)
		return skb->len - ETH_HLEN;
	return p->transport + (p->flow.protocol == IPPROTO_TCP ? p->tcp.doff * 4 : sizeof(struct udphdr)) + skb->gso_size;
}

static __always_inline __u16 header_checksum(struct iphdr *ip)
{
	__u32 sum = 0;

	for (int i = 0; i < sizeof(*ip) / 2; i++)
		sum += ((__u16 *)ip)[i];
	sum = (sum & 0xffff) + (sum >> 16);
	return ~((sum & 0xffff) + (sum >> 16));
}

static __always_inline int is_ipv4(const volatile struct addr *a) { return a->word[2] == bpf_htonl(0xffff) && !a->word[0]; }

/* tunnel_mtu returns the length of the longest packet that fits the tunnel to a peer, whatever its way is. */
static __always_inline __u32 tunnel_mtu(struct peer *to)
{
	if (to->way != BY_LINK)
		return to->mtu;
	return to->mtu - (is_ipv4(&node) ? sizeof(struct outer4) : sizeof(struct outer6));
}

/* enclose puts a packet inside UDP for a peer. It returns 0 on success. */
static __always_inline long enclose(struct __sk_buff *skb, struct packet *p, struct peer *to, int relayed)
{
	struct gue gue = {.hlen = GUE_HLEN, .proto = p->ipv4 ? IPPROTO_IPIP : IPPROTO_IPV6, .key = key_id, .back = relayed ? BACK_FOR_FLOW : to->way == AND_BACK};
	struct udphdr udp = {.source = bpf_htons(0xc000 | (bpf_get_hash_recalc(skb) & 0x3fff)), .dest = bpf_htons(tunnel_port)};
	const __u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_ENCAP_L4_UDP;
	struct outer4 o4 = {};
	struct outer6 o6 = {};
	__u8 class = tos(skb, p);
	__be16 type;

	__builtin_memcpy(gue.cookie, &to->cookie, sizeof(gue.cookie));
	if (is_ipv4(&node)) {
		if (bpf_skb_adjust_room(skb, sizeof(o4), BPF_ADJ_ROOM_MAC, flags | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4))
			return -1;
		o4.ip.version = 4;
		o4.ip.ihl = sizeof(o4.ip) / 4;
		o4.ip.tos = class;
		o4.ip.tot_len = bpf_htons(skb->len - ETH_HLEN);
		o4.ip.frag_off = bpf_htons(IPV4_DF);
		o4.ip.ttl = TTL;
		o4.ip.protocol = IPPROTO_UDP;
		o4.ip.saddr = node.word[3];
		o4.ip.daddr = to->node.word[3];
		o4.ip.check = header_checksum(&o4.ip);
		o4.udp = udp;
		o4.udp.len = bpf_htons(skb->len - ETH_HLEN - sizeof(o4.ip));
		o4.gue = gue;
		type = bpf_htons(ETH_P_IP);
		return bpf_skb_store_bytes(skb, offsetof(struct ethhdr, h_proto), &type, sizeof(type), 0) ?:
		       bpf_skb_store_bytes(skb, ETH_HLEN, &o4, sizeof(o4), 0);
	}
	if (bpf_skb_adjust_room(skb, sizeof(o6), BPF_ADJ_ROOM_MAC, flags | BPF_F_ADJ_ROOM_ENCAP_L3_IPV6))
		return -1;
	*(__be32 *)&o6.ip = bpf_htonl(6 << 28 | class << 20);
	o6.ip.payload_len = bpf_htons(skb->len - ETH_HLEN - sizeof(o6.ip));
	o6.ip.nexthdr = IPPROTO_UDP;
	o6.ip.hop_limit = TTL;
	for (int i = 0; i < 4; i++)
		o6.ip.saddr.in6_u.u6_addr32[i] = node.word[i];
	__builtin_memcpy(&o6.ip.daddr, &to->node, sizeof(to->node));
	o6.udp = udp; /* Without a checksum, as tunnels may (RFC 6935): what is inside has its own. */
	o6.udp.len = o6.ip.payload_len;
	o6.gue = gue;
	type = bpf_htons(ETH_P_IPV6);
	return bpf_skb_store_bytes(skb, offsetof(struct ethhdr, h_proto), &type, sizeof(type), 0) ?:
	       bpf_skb_store_bytes(skb, ETH_HLEN, &o6, sizeof(o6), 0);
}

static __always_inline int same(const volatile struct addr *a, const volatile struct addr *b)
{
	return a->word[3] == b->word[3] && a->word[0] == b->word[0] && a->word[1] == b->word[1] && a->word[2] == b->word[2];
}

static __always_inline int is_node(struct addr *a) { return same(a, &node); }

/* is_tunnelled tells whether a packet came inside UDP to this host's end of the tunnels. */
static __always_inline int is_tunnelled(struct packet *p)
{
	return p->flow.protocol == IPPROTO_UDP && p->flow.port == bpf_htons(tunnel_port) && !p->fragment && !p->quote &&
	       is_node(&p->flow.dialled);
}

/* disclose removes the outer headers of a packet, and reads the inner ones. It returns the
 * sender, or 0 and a verdict. */
static __always_inline struct source *disclose(struct __sk_buff *skb, struct packet *p, int *verdict)
{
	__u32 outer = p->transport + sizeof(struct udphdr) + sizeof(struct gue);
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO;
	struct source *from;
	struct gue gue;
	__u8 ce = (tos(skb, p) & ECN) == ECN_CE;
	__be16 type;
	int known = 0;
	__u64 cookie;

	*verdict = TC_ACT_UNSPEC;
	if (load(skb, p->transport + sizeof(struct udphdr), &gue, sizeof(gue)))
		return 0; /* too short for a packet: the socket counts it */
	from = bpf_map_lookup_elem(&sources, &p->flow.client);
	if (!from) {
		*verdict = drop(UNKNOWN_PEER);
		return 0;
	}
	__builtin_memcpy(&cookie, gue.cookie, sizeof(cookie));
	for (int i = 0; i < MAX_KEYS; i++)
		known |= from->cookies[i] == cookie;
	if (known && gue.hlen == (GUE_CONTROL | GUE_HLEN) && gue.proto == GUE_CONTROL_TYPE)
		return 0; /* for the router's socket */
	if (!known || gue.hlen != GUE_HLEN || (gue.proto != IPPROTO_IPIP && gue.proto != IPPROTO_IPV6)) {
		*verdict = drop(BAD_COOKIE);
		return 0;
	}
	if (p->ipv4 && gue.proto == IPPROTO_IPV6)
		flags |= BPF_F_ADJ_ROOM_DECAP_L3_IPV6;
	if (!p->ipv4 && gue.proto == IPPROTO_IPIP)
		flags |= BPF_F_ADJ_ROOM_DECAP_L3_IPV4;
	type = gue.proto == IPPROTO_IPIP ? bpf_htons(ETH_P_IP) : bpf_htons(ETH_P_IPV6);
	*verdict = TC_ACT_SHOT;
	if (bpf_skb_adjust_room(skb, -(__s32)outer, BPF_ADJ_ROOM_MAC, flags) ||
	    bpf_skb_store_bytes(skb, offsetof(struct ethhdr, h_proto), &type, sizeof(type), 0) ||
	    (ce && !bpf_skb_ecn_set_ce(skb)))
		return 0;
	if (!parse(skb, p))
		return 0;
	p->back = gue.back;
	return from;
}

#define TCPOPT_EOL 0
#define TCPOPT_NOP 1
#define TCPOPT_MSS 2
#define TCPOLEN_MSS 4
#define MAX_OPTIONS 10

/* clamp lowers the MSS in a SYN to what fits a way, wherever the option
 * is. */
static __always_inline void clamp(struct __sk_buff *skb, struct packet *p, __u32 mtu)
{
	__be16 was, is = bpf_htons(mtu - sizeof(struct tcphdr) - (p->ipv4 ? sizeof(struct iphdr) : sizeof(struct ipv6hdr)));
	__u32 at = p->transport + sizeof(struct tcphdr), end = p->transport + p->tcp.doff * 4;
	const __u32 check = ETH_HLEN + p->transport + offsetof(struct tcphdr, check);
	struct { __u8 kind, len; } option;

	for (int i = 0; i < MAX_OPTIONS; i++) {
		if (at + 2 > end || load(skb, at, &option, sizeof(option)) || option.kind == TCPOPT_EOL)
			return;
		if (option.kind == TCPOPT_MSS && option.len == TCPOLEN_MSS)
			break;
		if (option.kind != TCPOPT_NOP && option.len < 2)
			return;
		at += option.kind == TCPOPT_NOP ? 1 : option.len;
	}
	if (option.kind != TCPOPT_MSS || option.len != TCPOLEN_MSS || at + TCPOLEN_MSS > end)
		return;
	if (load(skb, at + 2, &was, sizeof(was)) || bpf_ntohs(was) <= bpf_ntohs(is))
		return;
	bpf_skb_store_bytes(skb, ETH_HLEN + at + 2, &is, sizeof(is), 0);
	if ((at - p->transport) & 1) /* its bytes lie in two words of the sum */
		bpf_l4_csum_replace(skb, check, __builtin_bswap16(was), __builtin_bswap16(is), sizeof(is));
	else
		bpf_l4_csum_replace(skb, check, was, is, sizeof(is));
}
