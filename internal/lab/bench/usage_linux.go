package main

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/launch"
)

// ticksPerSecond is USER_HZ, the unit of CPU times in /proc. It is 100 on every Linux port of Go.
const ticksPerSecond = 100

// machineCPU returns the busy time of all processors since boot: in processes, in the kernel and in interrupts.
// So it includes work that counts for no process.
func machineCPU() (seconds float64, err error) {
	b, err := os.ReadFile("/proc/stat")
	if err != nil {
		return 0, err
	}
	var user, nice, system, idle, diskWait, irq, softIRQ, stolen float64 // guest times are part of user time
	if _, err := fmt.Sscanf(string(b), "cpu %f %f %f %f %f %f %f %f", &user, &nice, &system, &idle, &diskWait, &irq, &softIRQ, &stolen); err != nil {
		return 0, fmt.Errorf("/proc/stat: %w", err)
	}
	return (user + nice + system + irq + softIRQ + stolen) / ticksPerSecond, nil
}

func pidsOf(children []*launch.Child) (pids []int) {
	for _, c := range children {
		pids = append(pids, c.PID())
	}
	return pids
}

// processCPU returns the processor time of processes, in seconds, from the scheduler. /proc/PID/stat rounds it to
// ticks, and an idle process needs only one tick in a second or two.
func processCPU(pids []int) (total float64, err error) {
	const scheduler = 2 // CPUCLOCK_SCHED of the kernel's posix-timers.h
	for _, pid := range pids {
		var t unix.Timespec
		if err := unix.ClockGettime(int32(^pid<<3|scheduler), &t); err != nil {
			return 0, fmt.Errorf("processor time of %d: %w", pid, err)
		}
		total += float64(t.Nano()) / 1e9
	}
	return total, nil
}

// footprint returns the memory of processes that their host cannot take back, in bytes: anonymous memory and BPF maps.
// It leaves out sockets, and the sets of nftables.
func footprint(pids ...int) (total float64, err error) {
	for _, pid := range pids {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/smaps_rollup", pid))
		if err != nil {
			return 0, err
		}
		_, rest, _ := strings.Cut(string(text), "\nAnonymous:")
		var kibibytes float64
		if _, err := fmt.Sscan(rest, &kibibytes); err != nil {
			return 0, fmt.Errorf("memory of %d: %w", pid, err)
		}
		total += kibibytes*1024 + mapBytes(pid)
	}
	return total, nil
}
