package nft

import (
	"errors"
	"hash/fnv"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// This file finds changes by asking for them. A subscription to NFNLGRP_NFTABLES costs other programs: while that group has
// a member in any network namespace, the kernel keeps 8 KB for each element that a transaction changes, until it ends.
// Reloading a list of 50,000 banned addresses then takes 800 MB.

// Generation returns the ruleset's generation, which each transaction of any program changes. It is never 0. The request
// takes microseconds, and waits for no other client's transaction.
func (c *Client) Generation() (uint32, error) {
	var generation uint32
	request := []nlconn.Message{{Kind: Kind(unix.NFT_MSG_GETGEN), Body: TableID{}.header()}}
	err := c.netlink().Exchange(request, nlconn.Lookup, func(_ int, m nlconn.Message) error {
		if err := m.Err(); err != nil {
			return err
		}
		generation = big.Uint32(nlconn.Find(m.Body[HeaderLen:], unix.NFTA_GEN_ID))
		return nil
	})
	return generation, err
}

// A Seal tells whether a table is still as a transaction has written it, apart from the elements of its sets. It reads
// nothing of other tables, however large they are.
type Seal struct {
	table TableID
	hooks []string
	rules int
	first *reading // nil until the table has been read
}

// A reading sums up what the kernel says about a table.
type reading struct {
	digest  uint64 // of the kernel's own encoding
	rules   int
	objects uint32 // chains and sets
}

// Seal returns the seal of a table whose rules the transaction replaces. Call IsIntact right after the commit.
func (t *Table) Seal() Seal { return Seal{table: t.id, hooks: t.hooks, rules: t.RuleCount} }

// HasRules reports whether the transaction has written any rule.
func (s *Seal) HasRules() bool { return s.rules > 0 }

// IsIntact reads the table. The first call can only compare the number of rules, and later ones compare all with what
// that call has found. While the ruleset keeps changing, it may fail with EINTR.
func (s *Seal) IsIntact(c *Client) (bool, error) {
	now, err := s.read(c)
	if errors.Is(err, unix.ENOENT) || err == nil && now.rules != s.rules {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	if s.first == nil {
		s.first = &now
	}
	// Fewer objects prove nothing: the kernel counts a deletion before its commit, which never comes with "nft --check".
	// A real one shows in the rules.
	return now.digest == s.first.digest && now.objects <= s.first.objects, nil
}

func (s *Seal) read(c *Client) (reading, error) {
	h := fnv.New64a()
	table, err := c.netlink().Get(Kind(unix.NFT_MSG_GETTABLE), s.table.header())
	if err != nil {
		return reading{}, err
	}
	if big.Uint32(nlconn.Find(table[HeaderLen:], unix.NFTA_TABLE_FLAGS)) != 0 { // It is dormant, or has an owner.
		return reading{}, unix.ENOENT
	}
	const handle = 4 // NFTA_TABLE_HANDLE, which tells a table from a saved copy
	h.Write(nlconn.Find(table[HeaderLen:], handle))
	objects := big.Uint32(nlconn.Find(table[HeaderLen:], unix.NFTA_TABLE_USE))
	for _, name := range s.hooks {
		policy, err := c.Get(unix.NFT_MSG_GETCHAIN, s.table, unix.NFTA_CHAIN_POLICY, nlconn.String(unix.NFTA_CHAIN_NAME, name))
		if err != nil {
			return reading{}, err
		}
		h.Write(policy)
	}
	rules, err := c.Rules(s.table, "")
	for _, rule := range rules {
		h.Write(nlconn.Find(rule[HeaderLen:], unix.NFTA_RULE_CHAIN))
		for name, attrs := range rule.Expressions {
			h.Write([]byte(name))
			if name != "counter" {
				h.Write(attrs)
			}
		}
	}
	return reading{digest: h.Sum64(), rules: len(rules), objects: objects}, err
}
