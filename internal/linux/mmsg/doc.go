// Package mmsg sends and receives many messages in one system call, with Linux's sendmmsg
// and recvmmsg. Unlike golang.org/x/net, it serves packet sockets, too, and does not allocate
// for addresses. It is empty on other systems.
package mmsg
