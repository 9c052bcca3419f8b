/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * rewrite.h: replaces addresses and ports, and corrects the checksums that cover them (RFC 3022,
 * section 4). An ICMP error quotes a packet that went the other way, so there the opposite end
 * is replaced, too (RFC 5508, section 4).
 */

enum end { SOURCE, DESTINATION };

/* store_addr replaces an address in the IP header at an offset of the frame. It returns the
 * difference for other checksums. */
static __always_inline __s64 store_addr(struct __sk_buff *skb, struct packet *p, __u32 ip, const enum end end, struct addr *to, __u64 flags6)
{
	const __u32 at4 = ip + (end == SOURCE ? offsetof(struct iphdr, saddr) : offsetof(struct iphdr, daddr));
	const __u32 at6 = ip + (end == SOURCE ? offsetof(struct ipv6hdr, saddr) : offsetof(struct ipv6hdr, daddr));
	struct addr was = {};
	__u64 diff;

	if (!p->ipv4) {
		bpf_skb_load_bytes(skb, at6, &was, sizeof(was));
		bpf_skb_store_bytes(skb, at6, to, sizeof(*to), flags6);
		return bpf_csum_diff(was.word, sizeof(was), to->word, sizeof(*to), 0);
	}
	bpf_skb_load_bytes(skb, at4, &was.word[3], sizeof(was.word[3]));
	bpf_skb_store_bytes(skb, at4, &to->word[3], sizeof(to->word[3]), 0);
	diff = (__u64)(__u32)~was.word[3] + to->word[3];
	diff = (__u32)(diff + (diff >> 32));
	bpf_l3_csum_replace(skb, ip + offsetof(struct iphdr, check), 0, diff, 0);
	return diff;
}

/* checksum_at returns where the checksum of the packet's transport header is in the frame. */
static __always_inline __u32 checksum_at(struct packet *p)
{
	if (p->quote)
		return ETH_HLEN + p->transport + offsetof(struct icmp, checksum);
	return ETH_HLEN + p->transport + (p->flow.protocol == IPPROTO_TCP ? offsetof(struct tcphdr, check) : offsetof(struct udphdr, check));
}

/* checksum_flags keeps a datagram without a checksum as it is (RFC 768). */
static __always_inline __u64 checksum_flags(struct packet *p)
{
	return p->flow.protocol == IPPROTO_UDP && !p->quote ? BPF_F_MARK_MANGLED_0 : 0;
}

/* rewrite_addr replaces one of a packet's addresses.
 *
 * A network card may have summed the whole packet. The helper for pseudo-headers corrects that sum
 * as if the IP header's checksum had made up for the address. IPv6 has no such checksum, so there
 * the address must be added to the card's sum. */
static __always_inline void rewrite_addr(struct __sk_buff *skb, struct packet *p, const enum end end, struct addr *to)
{
	__s64 diff = store_addr(skb, p, ETH_HLEN, end, to, BPF_F_RECOMPUTE_CSUM), quoted;

	if (p->fragment == LATER)
		return;
	if (p->quote) {
		quoted = store_addr(skb, p, ETH_HLEN + p->quote, end == SOURCE ? DESTINATION : SOURCE, to, 0);
		if (p->ipv4)
			return; /* ICMP has no pseudo-header, and the quoted header's checksum makes up for its address */
		bpf_l4_csum_replace(skb, checksum_at(p), 0, quoted, 0);
	}
	bpf_l4_csum_replace(skb, checksum_at(p), 0, diff, BPF_F_PSEUDO_HDR | checksum_flags(p));
}

/* rewrite_ports replaces a packet's ports. */
static __always_inline void rewrite_ports(struct __sk_buff *skb, struct packet *p, __be16 source, __be16 destination)
{
	const __u32 at = ETH_HLEN + (p->quote ? p->quoted_transport : p->transport);
	__be16 ports[2] = {p->quote ? destination : source, p->quote ? source : destination};
	__be16 checksum = 1;
	__be32 was, is;

	if (p->fragment == LATER)
		return;
	__builtin_memcpy(&is, ports, sizeof(is));
	bpf_skb_load_bytes(skb, at, &was, sizeof(was));
	bpf_l4_csum_replace(skb, checksum_at(p), was, is, checksum_flags(p) | sizeof(is));
	if (checksum_flags(p))
		bpf_skb_load_bytes(skb, checksum_at(p), &checksum, sizeof(checksum));
	/* Without a checksum, nothing makes up for the ports in a card's sum. */
	bpf_skb_store_bytes(skb, at, &is, sizeof(is), checksum ? 0 : BPF_F_RECOMPUTE_CSUM);
}
