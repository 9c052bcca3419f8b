/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/*
 * clients.h: notes the clients that complete a handshake with a persistent service of this host. Only
 * the serving host can tell them from forged ones, so its router binds them; see dpr/place_persist.go.
 */

struct proven_client {
	struct addr addr;
	__u32 load_index; /* of its service in the summary */
};

/* The router's process empties this set twice a second. A client that finds no room is noted at its next
 * connection, or when the open ones are listed. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 8192);
	__type(key, struct proven_client);
	__type(value, __u8);
} proven_clients SEC(".maps");

/* note_proven_client notes the client of a TCP connection that has just become assured. */
static __always_inline void note_proven_client(struct nat_summary *sum, struct packet *p, struct nat_entry *e)
{
	struct proven_client client = {.addr = p->flow.client, .load_index = e->load_index};
	__u64 index = e->load_index;
	const __u8 nothing = 0;

	barrier_var(index);
	if (sum->loads[index % MAX_LOADS].notes_clients)
		bpf_map_update_elem(&proven_clients, &client, &nothing, BPF_NOEXIST);
}
