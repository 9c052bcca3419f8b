/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */

/* upkeep.h: the programs by which the router's process changes NAT entries. */

/* What nat_expire does with an entry. */
enum expiry_action {
	EXPIRY_DELETE,
	EXPIRY_UNCOUNT, /* a UDP session is no load until its next datagram */
	EXPIRY_RELEASE, /* a UDP flow is no load until it has become a session again */
	EXPIRY_CLOSED,  /* a connection gets NAT_SOCKET_CLOSED */
	EXPIRY_MISSING, /* a connection gets NAT_SOCKET_MISSING */
};

/* An entry that the router's process has found to be over, and its state then. The flags reveal a
 * new connection on the same ports that the server has answered within the same tick. */
struct nat_expiry {
	struct flow_key inner;
	__u32 last_seen, flags;
	enum expiry_action action;
};

/* nat_expire deletes or uncounts an entry, unless it has changed meanwhile. The router's process runs it with
 * BPF_PROG_TEST_RUN, and a struct nat_expiry as the packet, since only a program can change an entry and
 * update the counts in one step. */
SEC("tc")
int nat_expire(struct __sk_buff *skb)
{
	struct nat_summary *sum = get_nat_summary();
	struct nat_expiry expiry;
	struct nat_entry *e;

	if (!sum || load_bytes(skb, 0, &expiry, sizeof(expiry)))
		return 0;
	e = bpf_map_lookup_elem(&nat_entries, &expiry.inner);
	if (!e || e->last_seen != expiry.last_seen || e->flags != expiry.flags)
		return 0;
	if (expiry.action == EXPIRY_RELEASE)
		e->requests = 0;
	if (expiry.action == EXPIRY_DELETE)
		nat_delete(sum, &expiry.inner, e, 1);
	else if (expiry.action == EXPIRY_CLOSED)
		nat_change_flags(sum, e, NAT_SOCKET_CLOSED, 0);
	else if (expiry.action == EXPIRY_MISSING)
		nat_change_flags(sum, e, NAT_SOCKET_MISSING, 0);
	else
		nat_change_flags(sum, e, 0, NAT_SESSION);
	return 0;
}

/* A connection that the router's process has found to be open, and the flags that a new entry for it would get. */
struct nat_assurance {
	struct flow_key inner;
	__u32 flags;
};

/* How many of those one run of nat_assure takes. They fit into the smallest page. */
#define MAX_ASSURANCES 64

/* nat_assure_entry assures the entry of an open connection. A translated entry is left alone: it is another flow's, or
 * else the programs have seen its flow begin. */
VERIFIED_ALONE int nat_assure_entry(struct __sk_buff *skb, __u32 index)
{
	struct nat_summary *sum = get_nat_summary();
	struct nat_assurance open;
	struct nat_entry *e;

	if (!sum || load_bytes(skb, index * sizeof(open), &open, sizeof(open)))
		return 0;
	e = bpf_map_lookup_elem(&nat_entries, &open.inner);
	if (nat_matches(e, &open.inner) && !(e->flags & NAT_ASSURED))
		nat_change_flags(sum, e, open.flags, 0);
	return 0;
}

/* nat_assure is run like nat_expire, with a list of struct nat_assurance as the packet. After a restart all connections
 * have an entry, and a system call for each would slow down the start. */
SEC("tc")
int nat_assure(struct __sk_buff *skb)
{
#pragma nounroll
	for (int i = 0; i < MAX_ASSURANCES; i++)
		nat_assure_entry(skb, i);
	return 0;
}
