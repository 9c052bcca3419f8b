// Package sockdiag looks up sockets in the Linux kernel, through netlink
// (sock_diag(7)). It needs no privileges. On other systems it is empty.
package sockdiag
