// Package rawsyscall makes system calls without telling Go's scheduler. Telling it wakes its monitor thread, which then polls
// every 20 µs and hands the processor to another thread. That costs a router more than the calls do.
//
// The calls must not block, since the garbage collector would stop the whole program until they return.
// The package is empty on systems other than Linux.
package rawsyscall
