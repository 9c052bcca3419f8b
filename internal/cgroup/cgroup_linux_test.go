package cgroup

import (
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/skip"
)

func TestFind(t *testing.T) {
	const (
		v1    = "31 30 0:28 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu\n"
		root  = "40 30 0:37 / /sys/fs/cgroup/unified rw,relatime shared:9 - cgroup2 cgroup2 rw\n"
		sub   = "41 30 0:37 /sub /mnt/sub rw - cgroup2 cgroup2 rw\n"
		blank = "42 30 0:37 / /mnt/a\\040b\\134c rw - cgroup2 none rw\n"
	)
	for _, c := range []struct{ name, in, want string }{
		{"hybrid", v1 + root, "/sys/fs/cgroup/unified"},
		{"the root wins", sub + root, "/sys/fs/cgroup/unified"},
		{"a subtree alone", v1 + sub, "/mnt/sub"},
		{"escapes", blank, `/mnt/a b\c`},
		{"escapes in a row, one of them wrong", `1 1 0:1 / /\xyz\040\040 - cgroup2 none`, `/\xyz  `},
		{"an escape that is no byte", `1 1 0:1 / /\400 - cgroup2 none`, `/\400`},
		{"none", v1, ""},
		{"garbage", "cgroup2 - cgroup2 cgroup2\n\n", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := find(strings.NewReader(c.in))
			require.Equal(t, c.want, got)
			if c.want == "" {
				require.ErrorIs(t, err, errNone)
			} else {
				require.NoError(t, err)
			}
		})
	}
}

func FuzzFind(f *testing.F) {
	f.Add("40 30 0:37 / /a\\040b\\ rw - cgroup2 cgroup2 rw\n")
	f.Fuzz(func(t *testing.T, s string) {
		dir, err := find(strings.NewReader(s))
		require.Equal(t, err == nil, dir != "")
	})
}

func TestRoot(t *testing.T) {
	dir, err := Root()
	if errors.Is(err, errNone) {
		skip.Missing(t, err)
	}
	require.FileExists(t, dir+"/cgroup.controllers")
	require.NoError(t, lab.Starve(func() (io.Closer, error) { _, err := Root(); return io.NopCloser(nil), err }))
}
