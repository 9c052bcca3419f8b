/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/* maps.h: what the programs share with each other and with the router's process. */

/* What happened to a packet, in the order of Stats on the Go side. */
enum outcome {
	NOT_SERVICE,
	LOCAL,
	CARRIED,
	FROM_PEER,
	CAPTURED_SYN,
	CAPTURED_OTHER,
	FAIL_OPEN,
	LIMITED_SYN,
	TAGGED,
	PEER_GONE,
	NO_ENTRY,
	UNKNOWN_PEER,
	BAD_COOKIE,
	UNSOLICITED,
	TO_CLIENT,
	HELD,
	TABLE_FULL,
	PORT_CHANGED,
	OUTCOMES,
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, OUTCOMES);
	__type(key, __u32);
	__type(value, __u64);
} outcomes SEC(".maps");

/* An endpoint of a service. If fragment is set it stands for all ports, since only the
 * first fragment of a datagram has ports. */
struct endpoint {
	struct addr addr;
	__be16 port;
	__u8 protocol;
	__u8 fragment;
};

struct service {
	__u32 until;   /* packets of unknown flows wait until then, in the unit of struct flow; or 0 */
	__u32 counter; /* of the flows that this host serves; 0 if it is not known yet */
	__u32 load;    /* its place in struct nat_summary */
	__u32 ifindex; /* the interface by which its clients arrive */
	__u32 only_there; /* whether that interface has the address; then what comes by another is not redirected */
	__u32 taken_over; /* whether the address is a peer's; that saves a lookup in peer_addrs */
	__u32 servable;   /* whether this host can serve new connections, should the engine be behind */
	__u32 shared_mtu; /* if peers have the address too, the length of the longest packet that fits their tunnels; else 0 */
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 17);
	__type(key, struct endpoint);
	__type(value, struct service);
} services SEC(".maps");

/* The state of a flow, as its client's packets show it. */
enum flow_state { OPENING, OPEN, ENDED_BY_SERVER, ENDED, OVER };

/* A new flow takes packets up to this far after its SYN: the largest window without
 * scaling, and more than any initial window. */
#define FIRST_WINDOW 65536

/* A flow and the host that serves it. Times are in units of 2^30 ns of the monotonic clock,
 * about a second. */
struct flow {
	__u32 isn;     /* the sequence number of the client's SYN, or the last one that its server acknowledged */
	__u32 seen;    /* when its last packet came */
	__u32 since;   /* when it began, or ended */
	__u32 peer;    /* slot in peers; 0: this host */
	__u32 counter; /* the flow's place in counters */
	__u32 state;
	__u32 port;    /* the port that stands for a translated flow, in network byte order */
	__u32 answer;  /* the same for the server of a translated flow */
	__u8 relayed;  /* its packets take the tunnel, and its replies come back through it */
	__u8 answered; /* a SYN-ACK has, though the engine may not have read it yet */
	__u16 path;    /* its place in completed of struct counter */
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 20);
	__type(key, struct flow_key);
	__type(value, struct flow);
} flows SEC(".maps");

/* A counting Bloom filter with one hash function, the client's port (Fan et al., Summary Cache,
 * 2000). It fits into the processor's cache, unlike the buckets of flows, so packets of this host's
 * own connections usually do not wait for memory. A count must never be too low: it is raised before
 * a flow is added, and lowered after the flow is removed. */
#define FILTER_SIZE 16384

struct filter {
	__u32 flows[FILTER_SIZE];
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct filter);
} flow_filter SEC(".maps");

static __always_inline __u32 *filter_count(struct flow_key *k)
{
	__u32 zero = 0;
	struct filter *f = bpf_map_lookup_elem(&flow_filter, &zero);
	__u64 port = bpf_ntohs(k->client_port);

	/* Without a barrier the compiler masks the port before it swaps the bytes, and all but the
	 * newest verifiers forget a number's bounds at a swap. */
	barrier_var(port);
	return f ? &f->flows[port % FILTER_SIZE] : 0;
}

static __always_inline struct flow *find_flow(struct flow_key *k)
{
	__u32 *n = filter_count(k);

	return n && *n ? bpf_map_lookup_elem(&flows, k) : 0;
}

/* add_flow tells whether it has added the flow. */
static __always_inline int add_flow(struct flow_key *k, struct flow *f)
{
	__u32 *n = filter_count(k);

	if (!n)
		return 0;
	__sync_fetch_and_add(n, 1);
	if (!bpf_map_update_elem(&flows, k, f, BPF_NOEXIST))
		return 1;
	__sync_fetch_and_add(n, -1);
	return 0;
}

static __always_inline void remove_flow(struct flow_key *k)
{
	__u32 *n = filter_count(k);

	if (n && !bpf_map_delete_elem(&flows, k))
		__sync_fetch_and_add(n, -1);
}

/* How packets reach a peer, and how its answers reach the client. */
enum way {
	GONE,
	BY_LINK,   /* by its MAC address */
	BY_TUNNEL, /* inside UDP */
	AND_BACK,  /* and its answers come back inside UDP, since its network forbids foreign sources */
	TRANSLATED /* it runs no router: see backends.h */
};

/* A peer. The name is only for the router's process. */
struct peer {
	__u32 way;
	__u32 ifindex;    /* index of the interface that leads there */
	__u32 mtu;        /* length of the longest packet that fits the way, in bytes */
	__be32 via4;      /* its addresses on the interface's link */
	struct addr via6;
	struct addr node; /* the other end of the tunnel, or a server */
	struct addr own;  /* this host's end of translated flows */
	__u64 cookie;     /* the cookie that the peer expects */
	__u32 port;       /* the server's, in network byte order */
	__u32 no_relay;   /* the tunnel is known not to work */
	__u8 name[64];
};

#define MAX_PEERS 4096

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, MAX_PEERS);
	__type(key, __u32);
	__type(value, struct peer);
} peers SEC(".maps");

#define PATHS 8

/* Counts the flows of one service on one host, like tracking.Counters. */
struct counter {
	__s32 live, open;
	__u32 entered, again;
	__u32 kept, keep_until;
	__u32 avoid, zero; /* the map rounds the size up to 8 bytes */
	__u32 completed[PATHS];
};

#define MAX_COUNTERS 16384

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, MAX_COUNTERS);
	__type(key, __u32);
	__type(value, struct counter);
} counters SEC(".maps");

/* The addresses at which peers are dialled, with the slot of each one's owner: 0 while this host has
 * taken it over. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, MAX_PEERS);
	__type(key, struct addr);
	__type(value, __u32);
} peer_addrs SEC(".maps");

/* For each address of a peer, a list of the services that the peer offers there, each with the address
 * that this host has in its place. */
#define MAX_SERVICES 32

struct counterpart_key {
	struct addr frontend;
	__u32 index; /* from 0, without gaps */
};

struct counterpart {
	struct addr own;
	__u16 first_port, last_port; /* in host byte order */
	__u32 protocol;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 15);
	__type(key, struct counterpart_key);
	__type(value, struct counterpart);
} counterparts SEC(".maps");

/* find looks up the address that a key begins with, or else its /64, which is represented
 * by an address whose lower half is 0. */
static __always_inline void *find(void *map, struct addr *key)
{
	__be32 low = key->word[2], lowest = key->word[3];
	void *known = bpf_map_lookup_elem(map, key);

	if (known || !(key->word[0] | key->word[1]))
		return known;
	key->word[2] = key->word[3] = 0;
	known = bpf_map_lookup_elem(map, key);
	key->word[2] = low;
	key->word[3] = lowest;
	return known;
}

/* one completes an address that stands for a /64, with the lower half of another address. */
static __always_inline void one(struct addr *of, struct addr *like)
{
	if (of->word[2] | of->word[3])
		return;
	of->word[2] = like->word[2];
	of->word[3] = like->word[3];
}

/* Which peers want the answers to their clients back inside UDP, by slot. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, MAX_PEERS);
	__type(key, __u32);
	__type(value, __u32);
} returning SEC(".maps");

/* Who may send inside UDP, by source address, with the cookies that prove that the sender
 * is a member of the cluster: one for each key in use. */
#define MAX_KEYS 4

struct source {
	__u64 cookies[MAX_KEYS];
	__u32 peer;
	__u32 zero;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, MAX_PEERS);
	__type(key, struct addr);
	__type(value, struct source);
} sources SEC(".maps");

/* Where the first fragment of a datagram went (RFC 791; RFC 8200, section 4.5). */
struct fragment_key {
	struct addr client, dialled;
	__u32 id, protocol;
};

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 4096);
	__type(key, struct fragment_key);
	__type(value, __u32);
} fragments SEC(".maps");

/* The flow that the first fragment of a server's datagram belonged to. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 4096);
	__type(key, struct fragment_key);
	__type(value, struct flow_key);
} answers SEC(".maps");

/* How a client's first packet came, for packets that the engine gives back and for replies that this
 * host forwards. */
struct arrival_key {
	struct addr client;
	__be16 port;
	__u16 protocol;
};

struct arrival {
	struct addr frontend;
	__u32 ifindex;
	__be16 port; /* the frontend's */
	__u16 zero;
};

/* The protocol in the key of a packet that was held. So a new connection from the same port does not
 * replace the entry. */
#define HELD_TCP (0x100 | IPPROTO_TCP)

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 15);
	__type(key, struct arrival_key);
	__type(value, struct arrival);
} arrivals SEC(".maps");

/* What the router's process tells the programs. */
struct router {
	__u64 beat;     /* the monotonic time of its last heartbeat, in nanoseconds */
	__u64 aside;    /* the time until which the kernel serves what it can, since the engine is behind */
	__u32 held;     /* the time until which packets of unknown flows wait if a peer hands them over */
	__u32 bridged;  /* whether one of the interfaces is a bridge */
	__u32 node_ifindex; /* the interface by which peers' packets arrive; 0 if that may be any */
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct router);
} routers SEC(".maps");

/* The token bucket for SYNs, stored as the time at which it is full again: each token taken
 * adds syn_interval (the generic cell rate algorithm, ITU-T I.371). */
struct bucket {
	struct bpf_spin_lock lock;
	__u64 full_at;
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct bucket);
} syn_bucket SEC(".maps");

/* The program that leads to the engine. The kernel empties such a map when the last process
 * closes it, even if programs still use it. */
struct {
	__uint(type, BPF_MAP_TYPE_PROG_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} engine SEC(".maps");
