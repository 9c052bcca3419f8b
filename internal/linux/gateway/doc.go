// Package gateway finds a host's default gateways on Linux. It asks the kernel for single routes and
// never lists them: beside a BGP daemon there are a million.
package gateway
