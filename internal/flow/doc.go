// Package flow and those below it are the engine's bookkeeping: the hash table of flows, their states and counts, and
// the values about flows that the engine exchanges with the node and the datapaths.
package flow
