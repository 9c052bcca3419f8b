// Package userspace is the datapath without BPF: the engine makes each decision, between a TUN interface and raw
// sockets. Package steer makes the kernel bring it the packets that need it, and carry the others.
//
// The kernel's list of those flows is also their journal: the next router finds there who serves each flow, and
// how it is translated. The checkpoint, which describes the peers, is kept beside the list. So that router can adopt
// all flows at once, before it has heard from any peer.
//
// All but Flows works on Linux only.
package userspace
