// Package cgroup finds the hierarchy of control groups that BPF programs are attached to.
package cgroup

import (
	"bufio"
	"errors"
	"io"
	"os"
	"strconv"
	"strings"
)

// Root returns the directory where the cgroup v2 hierarchy is mounted.
func Root() (string, error) {
	f, err := os.Open("/proc/self/mountinfo")
	if err != nil {
		return "", err
	}
	defer f.Close()
	return find(f)
}

var errNone = errors.New(`no cgroup v2 hierarchy is mounted: mount one ("mount -t cgroup2 none DIR")`)

// find reads /proc/self/mountinfo (proc(5)). It returns the first mount point that shows
// the root of a cgroup v2 hierarchy, or else the first one of any cgroup v2.
func find(r io.Reader) (dir string, err error) {
	sc := bufio.NewScanner(r)
	for sc.Scan() {
		mount, fs, _ := strings.Cut(sc.Text(), " - ")
		fields := strings.Fields(mount)
		if len(fields) < 5 || !strings.HasPrefix(fs, "cgroup2 ") {
			continue
		}
		root, at := fields[3], unescape(fields[4])
		if root == "/" {
			return at, nil
		}
		if dir == "" {
			dir = at
		}
	}
	if dir == "" {
		return "", errors.Join(errNone, sc.Err())
	}
	return dir, nil
}

// unescape decodes the kernel's octal escapes for spaces and backslashes.
func unescape(s string) string {
	var b strings.Builder
	for {
		i := strings.IndexByte(s, '\\')
		if i < 0 || i+4 > len(s) {
			b.WriteString(s)
			return b.String()
		}
		b.WriteString(s[:i])
		if n, err := strconv.ParseUint(s[i+1:i+4], 8, 8); err == nil {
			b.WriteByte(byte(n))
		} else {
			b.WriteString(s[i : i+4])
		}
		s = s[i+4:]
	}
}
