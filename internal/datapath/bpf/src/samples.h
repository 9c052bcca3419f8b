/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * samples.h: how some connections end whose replies pass this host; see tracking.Sample. The router's
 * process judges the servers by that. The engine does the same in dpr/samples.go.
 */

#define SAMPLE_EVERY 20000000 /* ns */
#define MAX_SAMPLES 4096

enum sample_flag {
	SAMPLE_BACKEND = 1 << 0, /* server is a place in counters, and otherwise one in the summary's loads */
	SAMPLE_REDIRECTED = 1 << 1,
	SAMPLE_ENDED = 1 << 2,
	SAMPLE_BY_SERVER = 1 << 3,
	SAMPLE_DATAGRAM = 1 << 4, /* time is when it was taken, also for a reply */
};

struct sample {
	__u64 time;  /* when it began; in the sample of an end, how long it has lasted; in ns */
	__u32 bytes; /* in watched: the sequence number of the server's first one */
	__u16 server, flags;
};

/* The sampled connections that have not ended yet. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_SAMPLES);
	__type(key, struct flow_key);
	__type(value, struct sample);
} watched SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_QUEUE);
	__uint(max_entries, MAX_SAMPLES);
	__uint(value_size, sizeof(struct sample));
} samples SEC(".maps");

/* When each server's next connection may be watched, or its next request be sampled. The last places are for replies. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 2 * MAX_COUNTERS + MAX_LOADS);
	__type(key, __u32);
	__type(value, __u64);
} next_samples SEC(".maps");

/* push_sample records a sample, unless the last one of its place was too recent, and tells whether it has. */
static __always_inline int push_sample(struct sample *s, __u32 place)
{
	__u64 *next = bpf_map_lookup_elem(&next_samples, &place);

	if (!next || s->time < *next)
		return 0;
	*next = s->time + SAMPLE_EVERY;
	return !bpf_map_push_elem(&samples, s, 0);
}

/* sample_begin may start to watch the connection of a SYN-ACK that is not repeated. */
static __always_inline void sample_begin(struct packet *p, struct flow_key *key, __u32 server, __u32 flags)
{
	struct sample s = {.time = bpf_ktime_get_ns(), .bytes = bpf_ntohl(p->tcp.seq) + 1, .server = server, .flags = flags};

	if (push_sample(&s, 2 * server + (flags & SAMPLE_BACKEND)))
		bpf_map_update_elem(&watched, key, &s, 0);
}

/* sample_datagram may record a request to one of this host's UDP servers or, with SAMPLE_ENDED, a reply. */
static __always_inline void sample_datagram(__u32 server, __u32 flags)
{
	struct sample s = {.time = bpf_ktime_get_ns(), .server = server, .flags = flags | SAMPLE_DATAGRAM};

	push_sample(&s, flags & SAMPLE_ENDED ? 2 * MAX_COUNTERS + server : 2 * server);
}

/* sample_end records a FIN or a reset, if its connection is watched. next is the server's next sequence number,
 * if the segment tells that. */
static __always_inline void sample_end(struct flow_key *key, __u32 next, int tells, __u32 flags)
{
	struct sample *began = bpf_map_lookup_elem(&watched, key), s;

	if (!began)
		return;
	s = *began;
	if (bpf_map_delete_elem(&watched, key))
		return; /* another processor was faster */
	s.time = tells ? bpf_ktime_get_ns() - s.time : 0;
	s.bytes = tells ? next - s.bytes : 0;
	s.flags |= flags | SAMPLE_ENDED;
	bpf_map_push_elem(&samples, &s, 0);
}

static __always_inline void sample_client(struct packet *p, struct flow_key *key)
{
	if (p->tcp.fin || p->tcp.rst)
		sample_end(key, bpf_ntohl(p->tcp.ack_seq), p->tcp.ack, 0);
}

/* sample_server takes a server's segment in an IP packet of a length, and the end of its previous one. */
static __always_inline void sample_server(struct packet *p, __u32 length, __u32 previous, struct flow_key *key, __u32 server, __u32 flags)
{
	if (p->tcp.fin || p->tcp.rst)
		sample_end(key, segment_end(p, length) - p->tcp.fin, 1, SAMPLE_BY_SERVER);
	else if (p->tcp.syn && bpf_ntohl(p->tcp.seq) + 1 != previous)
		sample_begin(p, key, server, flags);
}
