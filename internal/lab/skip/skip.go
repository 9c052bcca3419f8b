// Package skip decides which tests do not run: those that need something that is missing,
// and the long ones unless somebody asks for them. A test is long if it is slow, or if a slow machine could fail it.
package skip

import (
	"fmt"
	"hash/crc32"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
)

// TB is the part of testing.TB that this package needs.
type TB interface {
	Helper()
	Name() string
	Skip(args ...any)
	Fatal(args ...any)
}

// Missing skips a test if err says that something is missing. With CAROM_MUST_RUN=1 in the
// environment the test fails instead, so that no skip goes unnoticed.
func Missing(t TB, err error) {
	t.Helper()
	// Read the variable even if err is nil. go test caches results by the environment
	// variables that tests read, and a cached result without it would also count for a run
	// with it.
	must := os.Getenv("CAROM_MUST_RUN") == "1"
	switch {
	case err == nil:
	case must:
		t.Fatal(err)
	default:
		t.Skip(err)
	}
}

// Without skips a test if a command is not installed, and otherwise returns its path.
func Without(t TB, command string) string {
	t.Helper()
	path, err := exec.LookPath(command)
	if err != nil {
		Missing(t, fmt.Errorf("there is no %s: install it", command))
	}
	return path
}

// WithoutIPv6 skips a test like Missing if it cannot open a socket at ::1.
func WithoutIPv6(t TB) {
	t.Helper()
	socket, err := net.ListenUDP("udp6", &net.UDPAddr{IP: net.IPv6loopback})
	if err != nil {
		Missing(t, fmt.Errorf("there is no IPv6 on loopback: %w", err))
		return
	}
	socket.Close()
}

// Unset skips a test like Missing if an environment variable is empty, and otherwise returns its value. The argument
// how says how to get what the variable names.
func Unset(t TB, variable, how string) string {
	t.Helper()
	value := os.Getenv(variable)
	if value == "" {
		Missing(t, fmt.Errorf("%s is not set: %s", variable, how))
	}
	return value
}

// BeforeLinux skips a test on kernels that are older than the one that introduced a feature. On later ones
// the test runs, and so fails if the feature does not work.
func BeforeLinux(t TB, major, minor int, feature string) {
	t.Helper()
	if !HasLinux(major, minor) {
		Missing(t, fmt.Errorf("%s needs Linux %d.%d", feature, major, minor))
	}
}

// HasLinux reports whether the kernel is Linux, of this version or a later one.
func HasLinux(major, minor int) bool {
	release, _ := os.ReadFile("/proc/sys/kernel/osrelease") // other systems have none
	var have [2]int
	_, _ = fmt.Sscanf(string(release), "%d.%d", &have[0], &have[1])
	return slices.Compare(have[:], []int{major, minor}) >= 0
}

// Long skips a slow test unless CAROM_LONG=1 is set. The argument why says what makes it slow.
func Long(t TB, why string) {
	t.Helper()
	if Short() {
		t.Skip(why + ": CAROM_LONG=1 runs it")
	}
}

// RealClock makes a test a long one because its hosts run by the real clock. They take each other's lateness for a
// fault, so a machine that is slow enough fails such a test, and that must not happen in a short run.
func RealClock(t TB) {
	t.Helper()
	Long(t, "it runs by the real clock")
}

// Short reports whether long tests are not requested. Tests then check less.
func Short() bool { return os.Getenv("CAROM_LONG") != "1" }

// Size returns a count, size or duration for this kind of run.
func Size[T any](short, long T) T {
	if Short() {
		return short
	}
	return long
}

// Variants returns the variants of a test that should run: all of them, or one in a short
// run and with CAROM_ONE_VARIANT=1. The test's name decides which, so that tests with the
// same variants cover them together, and each run is like the last.
func Variants[T any](t TB, all ...T) []T {
	if !Short() && os.Getenv("CAROM_ONE_VARIANT") != "1" {
		return all
	}
	i := crc32.ChecksumIEEE([]byte(t.Name())) % uint32(len(all))
	return all[i : i+1]
}

// SpareProcessors makes a short run use one processor. Clusters on the simulated clock switch goroutines all the time,
// and a second processor would mostly spin, while other packages' tests wait for it.
func SpareProcessors() {
	if Short() {
		runtime.GOMAXPROCS(1)
	}
}
