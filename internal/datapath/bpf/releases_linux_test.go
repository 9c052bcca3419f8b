package bpf

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

// pinnedStructs are the structures that a router reads from the maps of the last one.
var pinnedStructs = []string{
	"addr", "counterpart", "counterpart_key", "endpoint", "flow", "flow_key", "nat_entry", "peer", "router", "service", "tunnel_source",
}

// The types of the programs lack the enums whose numbers are in those structures, so they are read from the source.
var (
	pinnedEnum = regexp.MustCompile(`(?s)enum (flow_state|forwarding_mode|nat_flag) \{.*?\n\};`)
	enumerator = regexp.MustCompile(`(?m)^\t([A-Z][^,]*),`)
)

// A router of another release finds the maps and their fields by name, and copies a field only if its size is the same.
// So testdata/pinned.txt may get lines, but must not lose any that a release reads. A new number goes to the end
// of its enum.
func TestPinsDoNotChange(t *testing.T) {
	r := newRig(t).keepPins().start(testPeer(l2Peer))
	dir := filepath.Join(r.progs.pins.dir, "maps")
	var got strings.Builder
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, e := range entries {
		fmt.Fprintln(&got, "map", e.Name())
	}
	types, err := readTypes(filepath.Join(dir, "types"))
	require.NoError(t, err)
	for _, name := range pinnedStructs {
		s, err := findStruct(types, name)
		require.NoError(t, err)
		for _, field := range s.Members {
			fmt.Fprintf(&got, "field %s.%s %d\n", name, field.Name, sizeOf(field))
		}
	}
	for _, file := range []string{"src/maps.h", "src/nat.h"} {
		source, err := os.ReadFile(file)
		require.NoError(t, err)
		for _, enum := range pinnedEnum.FindAllString(string(source), -1) {
			for _, m := range enumerator.FindAllStringSubmatch(enum, -1) {
				fmt.Fprintln(&got, "number", m[1])
			}
		}
	}
	want, err := os.ReadFile("testdata/pinned.txt")
	require.NoError(t, err)
	require.Equal(t, string(want), got.String())

	require.Equal(t, []dpr.ForwardingMode{0, 1, 2, 3}, []dpr.ForwardingMode{dpr.NoPath, dpr.L2, dpr.Tunnel, dpr.TunnelAndBack})
	require.Equal(t, "checkpoint", pinnedCheckpoint)
	require.Equal(t, "carom_TCXIngress_2", attachmentName(ebpf.AttachTCXIngress, 2))
}

// After a rollback, the last router's release may have had other structures. The flows stay unless they depend on those.
func TestRouterStartsAlthoughAStructureIsMissing(t *testing.T) {
	for name, wantFlows := range map[string]int64{"nothing": 1, "tunnel_source": 1, "flow": 0} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t).keepPins().start(testPeer(l2Peer))
			require.True(t, r.installs(r.flow(1, l2Peer)))
			m, err := ebpf.LoadPinnedMap(filepath.Join(r.progs.pins.dir, pinnedMaps, pinnedTypes), nil)
			require.NoError(t, err)
			defer m.Close()
			types, err := m.LookupBytes(uint32(0))
			require.NoError(t, err)
			old := []byte("\x00" + name + "\x00")
			require.NoError(t, m.Put(uint32(0), bytes.ReplaceAll(types, old, bytes.ToUpper(old))))

			r.start()
			require.EqualValues(t, wantFlows, r.flows.Counters("1", "web").Open.Load())
			require.Equal(t, wantFlows == 0, strings.Contains(r.log.String(), "cannot read"), "a loss is announced")
		})
	}
}
