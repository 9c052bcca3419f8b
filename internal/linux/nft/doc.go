// Package nft is the client for nftables. A [Transaction] changes tables, a [Client] commits it and lists what the kernel
// has, and a rule is written as a list of [Match]es. Package nlconn says why no library does that.
//
// The package is empty on systems other than Linux.
package nft
