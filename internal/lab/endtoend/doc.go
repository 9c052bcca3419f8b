// Package endtoend tests the command carom from outside, in situations that its users meet. It has only
// tests, and they are long ones.
//
// Each situation is a row in situations_linux_test.go, or in the file for its topic. It runs as a
// control and with each datapath, each time on a new network with a gateway and a client behind NAT. In the control
// no router runs, which shows that the set-up works. With routers, no connection may fail, and some must be
// redirected: carom fails open, so connections also work when it does nothing. The hosts are untidy, as real ones
// are: see addBystanders.
//
// The tests of the command itself, such as those of the doctor, of reloads and of the Debian package, use the same hosts
// on a single network, without a control: see newLAN.
//
// The build tag kernels adds the situations that .ci/kernels runs on Debian's kernels, and behind their drivers.
package endtoend
