package resource

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// hostRoot returns the file system that meters read.
func hostRoot() fs.FS { return hostFiles{} }

// hostFiles are the files of this host. Reading them bypasses the runtime's poller, which
// would wake a second thread for each file in /proc.
type hostFiles struct{}

func (hostFiles) Open(name string) (fs.File, error)     { return os.Open("/" + name) }
func (hostFiles) Stat(name string) (fs.FileInfo, error) { return os.Stat("/" + name) }

func (hostFiles) ReadFile(name string) ([]byte, error) {
	fd, err := unix.Open("/"+name, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: "/" + name, Err: err}
	}
	defer unix.Close(fd)
	b := make([]byte, 0, 4<<10)
	for {
		n, err := unix.Read(fd, b[len(b):cap(b)])
		switch {
		case err == unix.EINTR:
			continue
		case err != nil:
			return nil, &fs.PathError{Op: "read", Path: "/" + name, Err: err}
		case n == 0:
			return b, nil
		}
		b = slices.Grow(b[:len(b)+n], 1)
	}
}

// CPUs returns a meter of the processors in use, in CPUs: of the host or of the control
// group of this process, whichever is closer to its limit.
func CPUs() Meter { return &cpus{root: hostRoot()} }

// UsedMemory returns a meter of memory in bytes: of the host or of the control group of
// this process, whichever is closer to its limit. Memory that the kernel can reclaim, such
// as cached files, does not count as used.
func UsedMemory() Meter { return memory{hostRoot()} }

// BusyDisk returns a meter of the time during which a block device such as sda is busy, in
// seconds per second; "" means the busiest of all disks.
func BusyDisk(device string) Meter { return &disk{root: hostRoot(), device: device} }

// NetworkRate returns a meter of a network interface, in bytes per second of the busier
// direction; "" means the interface of the IPv4 default route. bytesPerSecond is its
// capacity; 0 means the speed that the interface reports, which virtual ones do not.
func NetworkRate(ifname string, bytesPerSecond float64) Meter {
	return &network{root: hostRoot(), ifname: ifname, capacity: bytesPerSecond}
}

// AcceptQueue returns a meter of the connections that wait to be accepted on a TCP port of
// this network namespace. The capacity is net.core.somaxconn for each listening socket,
// which is what package net requests.
func AcceptQueue(port uint16) Meter { return acceptQueue{hostRoot(), port} }

// rate turns a counter into a rate.
type rate struct {
	last    float64
	at      time.Time
	started bool
}

// update returns the increase per second since the last call.
func (r *rate) update(count float64, now time.Time) (float64, error) {
	was, at, some := r.last, r.at, r.started
	r.last, r.at, r.started = count, now, true
	passed := now.Sub(at).Seconds()
	switch {
	case !some:
		return 0, errFirstSample
	case passed <= 0:
		return 0, fmt.Errorf("resource: no time has passed since the last sample")
	case count < was:
		return 0, fmt.Errorf("resource: a counter of the kernel went back from %v to %v", was, count)
	}
	return (count - was) / passed, nil
}

// fuller returns the use with the larger share. A limit that does not exist has a capacity
// of 0.
func fuller(a, b Use) Use {
	if b.Capacity > 0 && b.Used*a.Capacity > a.Used*b.Capacity {
		return b
	}
	return a
}

type cpus struct {
	root        fs.FS
	busy, group rate
	idle        rate
}

func (m *cpus) Measure(now time.Time) (Use, error) {
	busy, idle, err := m.hostTicks()
	if err != nil {
		return Use{}, err
	}
	b, errB := m.busy.update(busy, now)
	i, errI := m.idle.update(idle, now)
	groups, errG := m.cgroupUse(now)
	if err := errors.Join(errB, errI); err != nil {
		return Use{}, err
	}
	if b+i <= 0 {
		return Use{}, fmt.Errorf("resource: /proc/stat: no ticks have passed")
	}
	all := float64(runtime.NumCPU())
	if n := countCPUs(m.root); n > 0 {
		all = n
	}
	host := Use{Used: all * b / (b + i), Capacity: all}
	if errG != nil {
		return Use{}, errG
	}
	return fuller(host, groups), nil
}

// hostTicks returns the ticks during which all processors were busy and idle.
func (m *cpus) hostTicks() (busy, idle float64, err error) {
	line, err := firstLine(m.root, "proc/stat", "cpu ")
	if err != nil {
		return 0, 0, err
	}
	ticks := parseNumbers(line)
	if len(ticks) < 5 {
		return 0, 0, fmt.Errorf("resource: /proc/stat: %q", line)
	}
	// user nice system idle iowait irq softirq steal; guest times are included in user and
	// nice.
	for i, t := range ticks[:min(len(ticks), 8)] {
		if i == 3 || i == 4 {
			idle += t
		} else {
			busy += t
		}
	}
	return busy, idle, nil
}

// countCPUs returns the number of the host's processors, or 0 if it is unknown.
func countCPUs(root fs.FS) (n float64) {
	b, _ := fs.ReadFile(root, "proc/stat")
	for line := range strings.Lines(string(b)) {
		if len(line) > 3 && strings.HasPrefix(line, "cpu") && line[3] != ' ' {
			n++
		}
	}
	return n
}

// cgroupUse returns the use of the tightest limit of the control groups, if there is one.
func (m *cpus) cgroupUse(now time.Time) (Use, error) {
	best, dir := 0.0, ""
	for d := range cgroupDirs(m.root) {
		f := readFields(m.root, d+"/cpu.max")
		if len(f) != 2 || f[0] == "max" {
			continue
		}
		quota, period := parseNumber(f[0]), parseNumber(f[1])
		if quota > 0 && period > 0 && (best == 0 || quota/period < best) {
			best, dir = quota/period, d
		}
	}
	if best == 0 {
		return Use{}, nil
	}
	line, err := firstLine(m.root, dir+"/cpu.stat", "usage_usec")
	if err != nil {
		return Use{}, err
	}
	used, err := m.group.update(parseNumber(strings.TrimSpace(line))/1e6, now)
	return Use{Used: used, Capacity: best}, err
}

type memory struct{ root fs.FS }

func (m memory) Measure(time.Time) (Use, error) {
	total, errT := meminfoBytes(m.root, "MemTotal:")
	free, errF := meminfoBytes(m.root, "MemAvailable:")
	if err := errors.Join(errT, errF); err != nil {
		return Use{}, err
	}
	use := Use{Used: total - free, Capacity: total}
	for d := range cgroupDirs(m.root) {
		limit, current := readFields(m.root, d+"/memory.max"), readFields(m.root, d+"/memory.current")
		if len(limit) != 1 || len(current) != 1 || limit[0] == "max" {
			continue
		}
		cached := 0.0
		if line, err := firstLine(m.root, d+"/memory.stat", "inactive_file"); err == nil {
			cached = parseNumber(strings.TrimSpace(line))
		}
		use = fuller(use, Use{Used: max(parseNumber(current[0])-cached, 0), Capacity: parseNumber(limit[0])})
	}
	return use, nil
}

func meminfoBytes(root fs.FS, key string) (float64, error) {
	line, err := firstLine(root, "proc/meminfo", key)
	if err != nil {
		return 0, err
	}
	if n := parseNumbers(line); len(n) == 1 {
		return n[0] * 1024, nil
	}
	return 0, fmt.Errorf("resource: /proc/meminfo: %s%q", key, line)
}

type disk struct {
	root   fs.FS
	device string
	busy   map[string]*rate
}

func (m *disk) Measure(now time.Time) (Use, error) {
	stats, err := fs.ReadFile(m.root, "proc/diskstats")
	if err != nil {
		return Use{}, fmt.Errorf("resource: %w", err)
	}
	before := m.busy
	m.busy = map[string]*rate{} // without the disks that are gone
	most, found := -1.0, fmt.Errorf("resource: /proc/diskstats: no disk %s", m.device)
	for line := range strings.Lines(string(stats)) {
		// major minor name, reads: 4 numbers, writes: 4, in flight, milliseconds busy
		f := strings.Fields(line)
		if len(f) < 13 || !m.isMeasured(f[2]) {
			continue
		}
		m.busy[f[2]] = cmp.Or(before[f[2]], new(rate))
		share, err := m.busy[f[2]].update(parseNumber(f[12])/1000, now)
		if err != nil {
			found = err
			continue
		}
		most = max(most, share)
	}
	if most < 0 {
		return Use{}, found
	}
	return Use{Used: min(most, 1), Capacity: 1}, nil // ticks are rounded
}

// isMeasured reports whether a device should be measured: a whole disk, not one backed by
// memory or a file.
func (m *disk) isMeasured(name string) bool {
	if m.device != "" {
		return name == m.device
	}
	for _, virtual := range []string{"loop", "ram", "zram", "fd", "sr"} {
		if strings.HasPrefix(name, virtual) {
			return false
		}
	}
	_, err := fs.Stat(m.root, "sys/block/"+name)
	return err == nil
}

type network struct {
	root     fs.FS
	ifname   string
	capacity float64
	rx, tx   rate
	last     string // the interface that rx and tx belong to
}

func (m *network) Measure(now time.Time) (Use, error) {
	name := m.ifname
	if name == "" {
		name = defaultInterface(m.root)
	}
	if name == "" {
		return Use{}, errors.New("resource: there is no default route: name the interface")
	}
	if name != m.last {
		m.rx, m.tx, m.last = rate{}, rate{}, name
	}
	dir := "sys/class/net/" + name
	in, out := readFields(m.root, dir+"/statistics/rx_bytes"), readFields(m.root, dir+"/statistics/tx_bytes")
	if len(in) != 1 || len(out) != 1 {
		return Use{}, fmt.Errorf("resource: no statistics of interface %q", name)
	}
	rx, errR := m.rx.update(parseNumber(in[0]), now)
	tx, errT := m.tx.update(parseNumber(out[0]), now)
	capacity := m.capacity
	if capacity <= 0 {
		if speed := readFields(m.root, dir+"/speed"); len(speed) == 1 {
			capacity = parseNumber(speed[0]) * 1e6 / 8
		}
	}
	if !(capacity > 0) {
		return Use{}, fmt.Errorf("resource: interface %q does not report its speed: set it", name)
	}
	return Use{Used: max(rx, tx), Capacity: capacity}, errors.Join(errR, errT)
}

// defaultInterface returns the interface of the IPv4 default route, or "".
func defaultInterface(root fs.FS) string {
	b, _ := fs.ReadFile(root, "proc/net/route")
	for line := range strings.Lines(string(b)) {
		if f := strings.Fields(line); len(f) >= 8 && f[1] == "00000000" && f[7] == "00000000" {
			return f[0]
		}
	}
	return ""
}

type acceptQueue struct {
	root fs.FS
	port uint16
}

// listenState is the state of listening sockets in /proc/net/tcp, which come first there.
const listenState = "0A"

func (m acceptQueue) Measure(time.Time) (Use, error) {
	depth := readFields(m.root, "proc/sys/net/core/somaxconn")
	if len(depth) != 1 {
		return Use{}, errors.New("resource: /proc/sys/net/core/somaxconn cannot be read")
	}
	var use Use
	for _, file := range []string{"proc/net/tcp", "proc/net/tcp6"} {
		waiting, sockets, err := m.countListeners(file)
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // IPv6 may be off
			return Use{}, fmt.Errorf("resource: %w", err)
		}
		use.Used += waiting
		use.Capacity += float64(sockets) * parseNumber(depth[0])
	}
	if use.Capacity == 0 {
		return Use{}, fmt.Errorf("resource: nobody listens on TCP port %d", m.port)
	}
	return use, nil
}

func (m acceptQueue) countListeners(file string) (waiting float64, sockets int, err error) {
	f, err := m.root.Open(file)
	if err != nil {
		return 0, 0, err
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		// number: local_address:port remote state tx_queue:rx_queue ...
		f := strings.Fields(lines.Text())
		if len(f) < 5 || f[0] == "sl" {
			continue
		}
		if f[3] != listenState {
			break
		}
		_, port, _ := strings.Cut(f[1], ":")
		_, queue, _ := strings.Cut(f[4], ":")
		if n, err := strconv.ParseUint(port, 16, 16); err != nil || uint16(n) != m.port {
			continue
		}
		n, err := strconv.ParseUint(queue, 16, 32)
		if err != nil {
			return 0, 0, fmt.Errorf("%s: %q", file, lines.Text())
		}
		waiting += float64(n)
		sockets++
	}
	return waiting, sockets, lines.Err()
}

// cgroupDirs yields the directories of this process's control groups (version 2), from its own up to the
// root.
func cgroupDirs(root fs.FS) func(yield func(dir string) bool) {
	return func(yield func(string) bool) {
		b, _ := fs.ReadFile(root, "proc/self/cgroup")
		for line := range strings.Lines(string(b)) {
			own, ok := strings.CutPrefix(strings.TrimSpace(line), "0::")
			if !ok {
				continue
			}
			// In a cgroup namespace, the root has limits too.
			own = path.Join("/", own)
			for yield("sys/fs/cgroup"+strings.TrimSuffix(own, "/")) && own != "/" {
				own = path.Dir(own)
			}
			return
		}
	}
}

// firstLine returns the rest of the first line that begins with the key.
func firstLine(root fs.FS, file, key string) (string, error) {
	b, err := fs.ReadFile(root, file)
	if err != nil {
		return "", fmt.Errorf("resource: %w", err)
	}
	for line := range bytes.Lines(b) {
		if rest, ok := bytes.CutPrefix(line, []byte(key)); ok {
			return string(rest), nil
		}
	}
	return "", fmt.Errorf("resource: %s: no %q", file, key)
}

func readFields(root fs.FS, file string) []string {
	b, _ := fs.ReadFile(root, file) // callers check the number of fields
	return strings.Fields(string(b))
}

// parseNumbers returns the numbers in a line, and skips everything else.
func parseNumbers(line string) (list []float64) {
	for _, f := range strings.Fields(line) {
		if x, err := strconv.ParseFloat(f, 64); err == nil {
			list = append(list, x)
		}
	}
	return slices.Clip(list)
}

// parseNumber returns the number in s, or -1, which no meter accepts as a capacity.
func parseNumber(s string) float64 {
	x, err := strconv.ParseFloat(s, 64)
	if err != nil {
		return -1
	}
	return x
}
