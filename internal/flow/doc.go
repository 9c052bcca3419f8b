// Package flow and those below it have the data structures of connection tracking (conntrack) for the engine, which is
// package dpr. They have the hash table of flows, their states and counts, and the values that the engine exchanges with
// the node and both datapaths.
package flow
