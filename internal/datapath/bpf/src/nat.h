/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * nat.h: the table of the flows that this host serves.
 *
 * A flow has outer ends, as on the wire, and inner ends, as this host's stack sees them. If it was
 * dialled at a peer, its inner address is this host's counterpart of that frontend. Flows that were
 * dialled here are recorded, too, since two flows must not have the same inner ends. If they would,
 * the later one gets another client port, as with conntrack. A flow whose inner and outer ends
 * differ is translated.
 *
 * Only entries that are half open or closed are evicted, oldest first. The router's process expires
 * the others when their sockets are gone. The next router shares these maps.
 */

/* What is known about a flow. The replies of this host's stack are trusted; packets from the network
 * count only if they fit those. */
enum nat_flag {
	NAT_UDP = 1 << 0,
	NAT_REPLIED = 1 << 1, /* with TCP, server_seq and server_ack are known */
	NAT_ASSURED = 1 << 2, /* TCP: the client has acknowledged a reply. UDP: it has sent for seconds */
	NAT_CLIENT_FIN = 1 << 3,
	NAT_SERVER_FIN = 1 << 4,
	NAT_CLIENT_FIN_ACKED = 1 << 5,
	NAT_SERVER_FIN_ACKED = 1 << 6,
	NAT_MAYBE_RESET = 1 << 7, /* the stack may have accepted the client's reset */
	NAT_RESET = 1 << 8,
	NAT_REMOVED = 1 << 9,
	NAT_SYN_ACKED = 1 << 10,
	NAT_RELAYED = 1 << 11, /* its latest packet asked for the replies to come back */
};

#define NAT_ENDING (NAT_CLIENT_FIN | NAT_SERVER_FIN | NAT_MAYBE_RESET | NAT_RESET | NAT_REMOVED)
#define NAT_FINS_ACKED (NAT_CLIENT_FIN_ACKED | NAT_SERVER_FIN_ACKED)

struct nat_entry {
	struct bpf_spin_lock lock; /* for changes of flags, so that each is counted once */
	__u32 flags;
	struct addr frontend; /* the outer ends, where they may differ from the inner ones */
	__be16 client_port;
	__u16 load;        /* its service's place in the summary */
	__u32 server_seq;  /* the next sequence number that the server will send, */
	__u32 server_ack;  /* and the next one that it expects */
	__u32 client_fin;  /* the number that acknowledges the client's FIN */
	__u32 since, seen; /* when its first and its last packet came, in the unit of struct flow */
	__u32 ticket;      /* identifies its latest place in a queue */
};

/* The entries, by inner ends. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 20);
	__type(key, struct flow_key);
	__type(value, struct nat_entry);
} nat_entries SEC(".maps");

struct inner_ends {
	struct addr addr;
	__be16 client_port;
	__u16 zero;
};

/* The inner ends of translated flows, by outer ends. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 20);
	__type(key, struct flow_key);
	__type(value, struct inner_ends);
} nat_inner SEC(".maps");

/* The load of a service. It fills a cache line, so that services do not slow each other down. */
struct load {
	__s32 established; /* connections that neither end has begun to close, and UDP flows */
	__u32 opened;      /* how many there have been */
	__u64 service;     /* a hash of its name, for the router's process; 0 if the place is free */
	__u8 unused[48];
};

#define MAX_LOADS 1024

struct nat_summary {
	struct load loads[MAX_LOADS];
	__u8 ports[65536]; /* not 0 if a local port has ever had an entry; others need no lookup */
	__s32 entries, assured_udp;
	__s32 queued[2]; /* the lengths of nat_cheap and nat_dear */
	__u32 listening; /* not 0 while the router's process waits for the doorbell */
	__u32 zero;
};

/* A record in this ring only wakes the router's process, which then tells its watchers the new load. */
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 16); /* the largest page */
} doorbell SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct nat_summary);
} nat_summaries SEC(".maps");

/* A place in a queue of entries that may be evicted. */
struct nat_place {
	struct flow_key inner;
	__u32 ticket;
};

/* A flood fills no more entries than these queues have places. New translated flows may break if they
 * are evicted, so they have a queue of their own, which closed and direct flows do not push along. */
struct {
	__uint(type, BPF_MAP_TYPE_QUEUE);
	__uint(max_entries, 1);
	__uint(value_size, sizeof(struct nat_place));
} nat_cheap SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_QUEUE);
	__uint(max_entries, 1);
	__uint(value_size, sizeof(struct nat_place));
} nat_dear SEC(".maps");

/* The address that the first fragment of a datagram was given, in either direction. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 4096);
	__type(key, struct fragment_key);
	__type(value, struct addr);
} nat_fragments SEC(".maps");

/* Limits, set by the loader. The queues have some more places, for processors that add at the same
 * time. Flows that are not translated work without an entry, so they leave the last ones to others. The
 * very last are for flows that were dialled here and need another port. */
const volatile __s32 max_queued = 0, max_direct = 0, max_foreign = 0, max_assured_udp = 0;

/* How far a FIN's numbers may be from the server's: more than most connections have under way. */
#define FIN_WINDOW (1 << 24)

/* How many other client ports a flow tries. */
#define PORT_TRIES 8

#define EEXIST 17

static __always_inline struct nat_summary *summary(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&nat_summaries, &zero);
}

static __always_inline __u8 *port_in_use(struct nat_summary *sum, __be16 port)
{
	__u64 at = port;

	barrier_var(at);
	return &sum->ports[at & 0xffff];
}

static __always_inline int is_closed(__u32 flags) { return flags & NAT_RESET || (flags & NAT_FINS_ACKED) == NAT_FINS_ACKED; }
static __always_inline int is_evictable(__u32 flags) { return !(flags & NAT_ASSURED) || is_closed(flags); }
static __always_inline int is_established(__u32 flags) { return flags & (NAT_UDP | NAT_ASSURED) && !(flags & NAT_ENDING); }
static __always_inline int is_assured_udp(__u32 flags) { return (flags & (NAT_UDP | NAT_ASSURED | NAT_REMOVED)) == (NAT_UDP | NAT_ASSURED); }

/* count_change updates the summary after an entry's flags have changed. */
static __always_inline void count_change(struct nat_summary *sum, __u64 load, __u32 was, __u32 is)
{
	__s32 change = is_established(is) - is_established(was);

	barrier_var(load);
	load %= MAX_LOADS;
	if (change)
		__sync_fetch_and_add(&sum->loads[load].established, change);
	if (change > 0)
		__sync_fetch_and_add(&sum->loads[load].opened, 1);
	change = is_assured_udp(is) - is_assured_udp(was);
	if (change)
		__sync_fetch_and_add(&sum->assured_udp, change);
}

/* ring_doorbell says that a load has changed, if the router's process has asked for that since the last time. */
static __always_inline void ring_doorbell(struct nat_summary *sum)
{
	if (!*(volatile __u32 *)&sum->listening)
		return;
	sum->listening = 0;
	bpf_ringbuf_output(&doorbell, &sum->zero, sizeof(sum->zero), BPF_RB_FORCE_WAKEUP);
}

static __always_inline int belongs_to(struct nat_entry *e, struct flow_key *outer)
{
	return e && e->client_port == outer->client_port && same(&e->frontend, &outer->dialled) && !(e->flags & NAT_REMOVED);
}

/* find_entry returns the entry of a packet's flow, and sets inner to its key. If there is none, inner
 * has the outer ends. */
static __always_inline struct nat_entry *find_entry(struct packet *p, struct flow_key *inner)
{
	struct inner_ends *ends;
	struct nat_entry *e;

	*inner = p->flow;
	if (!p->foreign) {
		e = bpf_map_lookup_elem(&nat_entries, inner);
		if (belongs_to(e, &p->flow))
			return e;
	}
	ends = bpf_map_lookup_elem(&nat_inner, &p->flow);
	if (!ends)
		return 0;
	inner->dialled = ends->addr;
	inner->client_port = ends->client_port;
	e = bpf_map_lookup_elem(&nat_entries, inner);
	if (belongs_to(e, &p->flow))
		return e;
	*inner = p->flow;
	return 0;
}

/* remove_entry removes an entry; a live one only by force. It overwrites the key. */
static __always_inline void remove_entry(struct nat_summary *sum, struct flow_key *key, struct nat_entry *e, int force)
{
	const __u16 load = e->load;
	const __be16 client_port = e->client_port;
	const struct addr frontend = e->frontend;
	int removes, translated;
	__u32 was;

	bpf_spin_lock(&e->lock);
	was = e->flags;
	removes = !(was & NAT_REMOVED) && (force || is_evictable(was));
	if (removes)
		e->flags = was | NAT_REMOVED;
	bpf_spin_unlock(&e->lock);
	if (!removes)
		return;
	count_change(sum, load, was, NAT_REMOVED);
	__sync_fetch_and_add(&sum->entries, -1);
	translated = client_port != key->client_port || !same(&frontend, &key->dialled);
	bpf_map_delete_elem(&nat_entries, key);
	if (!translated)
		return;
	key->dialled = frontend;
	key->client_port = client_port;
	bpf_map_delete_elem(&nat_inner, key);
}

/* What is to become of an entry after a packet. */
enum fate { STAY, QUEUE_CHEAP, QUEUE_DEAR, GO };

/* settle_entry gives an entry its fate. A queue that grows too long loses its oldest entry. */
static __always_inline void settle_entry(struct nat_summary *sum, struct flow_key *inner, struct nat_entry *e, enum fate fate)
{
	struct nat_place place = {.inner = *inner};
	__s32 *length = fate == QUEUE_DEAR ? &sum->queued[1] : &sum->queued[0];

	if (fate != GO) {
		place.ticket = e->ticket = bpf_get_prandom_u32();
		if (fate == QUEUE_DEAR ? bpf_map_push_elem(&nat_dear, &place, 0) : bpf_map_push_elem(&nat_cheap, &place, 0))
			return;
		__sync_fetch_and_add(length, 1);
		if (*(volatile __s32 *)length <= max_queued)
			return;
		if (fate == QUEUE_DEAR ? bpf_map_pop_elem(&nat_dear, &place) : bpf_map_pop_elem(&nat_cheap, &place))
			return;
		__sync_fetch_and_add(length, -1);
		e = bpf_map_lookup_elem(&nat_entries, &place.inner);
		if (!e || e->ticket != place.ticket)
			return;
	}
	remove_entry(sum, &place.inner, e, 0);
}

/* is_socket_in_the_way tells whether a connection without an entry has the inner ends. It is older than
 * the router, came by another interface, or is over. */
static __always_inline int is_socket_in_the_way(struct __sk_buff *skb, struct packet *p, struct flow_key *inner, int desperate)
{
	struct bpf_sock *sk = inner->protocol == IPPROTO_TCP ? find_socket(skb, p, inner) : 0;
	__u32 state;

	if (!sk)
		return 0;
	state = sk->state;
	bpf_sk_release(sk);
	/* A flood may have evicted the entry of the handshake that this packet completes. */
	if (state == STATE_NEW_SYN_RECV)
		return opens(p);
	return state != STATE_LISTEN && !(desperate && state == STATE_TIME_WAIT);
}

/* displace_entry evicts an entry early, or closed and forged flows could take all ports of a client. One
 * that has just had a packet may be about to get its socket, so it is spared while there are tries left.
 * Nothing tells a forged UDP flow from a real one, so the last try displaces any. */
static __always_inline void displace_entry(struct nat_summary *sum, struct flow_key *inner, int last_try)
{
	struct nat_entry *e = bpf_map_lookup_elem(&nat_entries, inner);
	struct flow_key key = *inner;

	if (e && (last_try || (__s32)(seconds() - e->seen) > 1))
		remove_entry(sum, &key, e, last_try && key.protocol == IPPROTO_UDP);
}

/* add_entry records a new flow at the inner ends, or else changes their client port in a way that cannot
 * be guessed (RFC 6056, section 3.3.1). It returns 0 if there is no room. */
static __always_inline struct nat_entry *add_entry(struct __sk_buff *skb, struct packet *p, struct nat_summary *sum, struct flow_key *inner, __u32 load)
{
	struct nat_entry first = {
		.flags = inner->protocol == IPPROTO_UDP ? NAT_UDP : 0, .frontend = p->flow.dialled, .client_port = p->flow.client_port, .load = load,
	};
	struct inner_ends ends = {};
	struct nat_entry *e;
	int err = -EEXIST;

	/* Without a router there is no heartbeat. */
	first.since = first.seen = bpf_ktime_get_ns() >> 30;
	if (!*port_in_use(sum, inner->port))
		*port_in_use(sum, inner->port) = 1;
	if (p->foreign ? sum->entries >= max_foreign : sum->entries >= max_direct && !bpf_map_lookup_elem(&nat_entries, inner))
		return 0;
	if (!p->foreign || !is_socket_in_the_way(skb, p, inner, 0))
		err = bpf_map_update_elem(&nat_entries, inner, &first, BPF_NOEXIST);
	if (err == -EEXIST) {
		e = bpf_map_lookup_elem(&nat_entries, inner);
		if (belongs_to(e, &p->flow)) /* another processor was faster */
			return e;
	}
#pragma nounroll
	for (int try = 0; try < PORT_TRIES && err == -EEXIST; try++) {
		inner->client_port = bpf_htons(1024 + bpf_get_prandom_u32() % (65536 - 1024));
		if (is_socket_in_the_way(skb, p, inner, try >= PORT_TRIES / 2))
			continue;
		if (try >= PORT_TRIES / 2)
			displace_entry(sum, inner, try == PORT_TRIES - 1);
		err = bpf_map_update_elem(&nat_entries, inner, &first, BPF_NOEXIST);
	}
	if (err)
		return 0;
	if (p->foreign || inner->client_port != p->flow.client_port) {
		ends.addr = inner->dialled;
		ends.client_port = inner->client_port;
		if (bpf_map_update_elem(&nat_inner, &p->flow, &ends, BPF_NOEXIST)) { /* here, too */
			bpf_map_delete_elem(&nat_entries, inner);
			return 0;
		}
	}
	if (inner->client_port != p->flow.client_port)
		count(PORT_CHANGED);
	__sync_fetch_and_add(&sum->entries, 1);
	count_change(sum, load, NAT_REMOVED, first.flags);
	return bpf_map_lookup_elem(&nat_entries, inner);
}

/* change_flags sets and clears flags of an entry. One that has just closed joins a queue. */
static __always_inline enum fate change_flags(struct nat_summary *sum, struct nat_entry *e, __u32 set, __u32 clear)
{
	__u32 was = e->flags, is = (was & ~clear) | set;

	if (is == was)
		return STAY;
	bpf_spin_lock(&e->lock);
	was = e->flags;
	is = was & NAT_REMOVED ? was : (was & ~clear) | set;
	e->flags = is;
	bpf_spin_unlock(&e->lock);
	count_change(sum, e->load, was, is);
	if (is_established(was) && !is_established(is))
		ring_doorbell(sum);
	return is_closed(is) && !is_closed(was) ? QUEUE_CHEAP : STAY;
}

static __always_inline void touch_entry(struct nat_entry *e)
{
	__u32 now = seconds();

	if ((__s32)(now - e->seen) > 0)
		e->seen = now;
}

/* segment_end returns the sequence number after a segment in an IP packet of a length. */
static __always_inline __u32 segment_end(struct packet *p, __u32 length)
{
	return bpf_ntohl(p->tcp.seq) + length - p->transport - p->tcp.doff * 4 + p->tcp.syn + p->tcp.fin;
}

/* received_length returns the length of an IP packet without the padding of its frame. */
static __always_inline __u32 received_length(struct __sk_buff *skb, struct packet *p)
{
	__be16 field = 0;

	load(skb, p->ipv4 ? offsetof(struct iphdr, tot_len) : offsetof(struct ipv6hdr, payload_len), &field, sizeof(field));
	if (!field) /* a GSO packet of more than 64 KiB */
		return skb->len - ETH_HLEN;
	return bpf_ntohs(field) + (p->ipv4 ? 0 : sizeof(struct ipv6hdr));
}

#include "samples.h"

/* track_client updates an entry from a packet of its client. Blind packets neither assure a connection
 * nor make it evictable (RFC 5961). */
static __always_inline enum fate track_client(struct __sk_buff *skb, struct packet *p, struct nat_summary *sum, struct nat_entry *e)
{
	const __u32 flags = e->flags, ahead = bpf_ntohl(p->tcp.seq) - e->server_ack, unacked = e->server_seq - bpf_ntohl(p->tcp.ack_seq);
	const int replied = flags & NAT_REPLIED;
	__u32 set = 0;

	touch_entry(e);
	if (flags & NAT_UDP) {
		if (!replied)
			sample_datagram(e->load, p->foreign ? SAMPLE_REDIRECTED : 0);
		if (e->seen - e->since > 1 && sum->assured_udp < max_assured_udp)
			set = NAT_ASSURED;
	} else if (p->tcp.rst) {
		/* This ends a handshake that its client disowns. A reset before the SYN-ACK has freed the port of an earlier connection's
		 * TIME_WAIT, so the repeated SYN must get the same one. */
		if (!ahead && (flags & (NAT_SYN_ACKED | NAT_ASSURED)) == NAT_SYN_ACKED)
			return GO;
		if (replied && !ahead)
			set = NAT_RESET;
		else if (!replied || ahead < FIRST_WINDOW)
			set = NAT_MAYBE_RESET;
	} else if (p->tcp.ack && !p->tcp.syn) {
		if (replied && unacked < FIRST_WINDOW)
			set = NAT_ASSURED;
		if (flags & NAT_SERVER_FIN && !unacked)
			set |= NAT_SERVER_FIN_ACKED;
		if (p->tcp.fin && (!replied || (ahead < FIN_WINDOW && unacked < FIN_WINDOW))) {
			e->client_fin = segment_end(p, received_length(skb, p));
			set |= NAT_CLIENT_FIN;
		}
	}
	if (p->back == BACK_FOR_FLOW)
		set |= NAT_RELAYED;
	return change_flags(sum, e, forget(skb, set), NAT_RELAYED);
}

/* track_server updates an entry from a reply. */
static __always_inline enum fate track_server(struct __sk_buff *skb, struct packet *p, struct nat_summary *sum, struct nat_entry *e)
{
	const __u32 flags = e->flags, end = segment_end(p, skb->len - ETH_HLEN), ack = bpf_ntohl(p->tcp.ack_seq);
	const int replied = flags & NAT_REPLIED;
	__u32 set = NAT_REPLIED, clear = NAT_RESET | NAT_MAYBE_RESET; /* since the server is still there */
	enum fate fate;

	touch_entry(e);
	if (flags & NAT_UDP) {
		sample_datagram(e->load, SAMPLE_ENDED);
		clear = 0;
	} else if (p->tcp.rst) {
		/* A firewall also resets forged packets, with their numbers. The client ignores that. */
		if (replied && e->server_seq - bpf_ntohl(p->tcp.seq) >= FIRST_WINDOW)
			return STAY;
		if (!(flags & NAT_ASSURED))
			return GO;
		set = NAT_RESET;
		clear = 0;
	} else if (p->tcp.syn) {
		if (replied && end == e->server_seq)
			return STAY; /* repeated */
		set |= NAT_SYN_ACKED;
		clear = ~(NAT_REMOVED | NAT_RELAYED); /* a new connection, whatever was before */
		e->server_seq = end;
		e->server_ack = ack;
	} else {
		if (!replied || (__s32)(end - e->server_seq) > 0)
			e->server_seq = end;
		e->server_ack = ack;
		if (p->tcp.fin)
			set |= NAT_SERVER_FIN;
		if (flags & NAT_CLIENT_FIN && ack == e->client_fin)
			set |= NAT_CLIENT_FIN_ACKED;
	}
	fate = change_flags(sum, e, forget(skb, set), forget(skb, clear));
	return p->tcp.syn && flags & NAT_ASSURED ? QUEUE_DEAR : fate;
}

/* is_served_here tells whether a TCP packet belongs to a connection that this host serves. A SYN does not
 * if that connection has ended. */
static __always_inline int is_served_here(struct __sk_buff *skb, struct packet *p)
{
	struct flow_key inner;
	struct nat_entry *e = find_entry(p, &inner);

	if (e && e->flags & (NAT_REPLIED | NAT_ASSURED) && !(opens(p) && (is_closed(e->flags) || e->flags & NAT_MAYBE_RESET)))
		return 1;
	if (!e && (p->foreign || bpf_map_lookup_elem(&nat_entries, &inner)))
		return 0; /* a socket with these ends would be another flow's */
	return socket_owns(skb, p, &inner);
}

/* An entry that the router's process has found to be over, and the time of its last packet then. */
struct nat_expiry {
	struct flow_key inner;
	__u32 seen;
};

/* expire removes an entry, unless a packet has come meanwhile. The router's process runs it, with a
 * struct nat_expiry for a packet, since only a program can remove an entry and count that as one step. */
SEC("tc")
int expire(struct __sk_buff *skb)
{
	struct nat_summary *sum = summary();
	struct nat_expiry over;
	struct nat_entry *e;

	if (!sum || load(skb, 0, &over, sizeof(over)))
		return 0;
	e = bpf_map_lookup_elem(&nat_entries, &over.inner);
	if (e && e->seen == over.seen)
		remove_entry(sum, &over.inner, e, 1);
	return 0;
}
