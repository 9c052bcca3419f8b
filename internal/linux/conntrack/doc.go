// Package conntrack looks up TCP connections in the kernel's connection tracking. It
// includes those of containers, whose sockets are in other network namespaces.
package conntrack
