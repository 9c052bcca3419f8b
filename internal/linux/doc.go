// Package linux and those below it are clients of the kernel's interfaces: addresses, routes, neighbours and sockets,
// and the offloads of devices. They read and change the state of the kernel, and decide nothing about peers or flows.
package linux
