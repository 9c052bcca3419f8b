package main

import (
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/inmem"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Servers in containers also serve connections that are redirected to their hosts.
func TestKernelEntryOne(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	for _, server := range skip.Variants(t, "builtin", "container") {
		for _, family := range skip.Variants(t, "-6=false", "-6") {
			t.Run(server+family, func(t *testing.T) {
				t.Parallel()
				n := requests()
				r := runCluster(t, inmem.PerfectLink, "-net=kernel", "-datapath=bpf", "-entry=one", "-server="+server, fmt.Sprint("-requests=", n), family)
				require.Equal(t, "bpf", r.Datapath)
				requireBalanced(t, r, n)
			})
		}
	}
}

func TestKernelGossipAndDNS(t *testing.T) {
	skip.Long(t, "it starts four more routers")
	lab.Require(t)
	t.Parallel()
	testGossipAndDNS(t, "kernel")
}

// Namespaces can be made, but routers cannot start in them.
func TestFallsBackToMemory(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	run := func(args string) (string, error) {
		self, err := os.Executable()
		require.NoError(t, err)
		cmd := exec.Command(skip.Without(t, "setpriv"), "--bounding-set=-net_raw", self)
		cmd.Env = append(os.Environ(), argsVariable+"=-hosts=2 -requests=20 -service-time=1ms "+args)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	out, err := run("")
	require.NoError(t, err, out)
	require.Regexp(t, `(?s)network: in memory, since [^\n]*lacks CAP_NET_RAW.*99th percentile`, out)
	out, err = run("-net=kernel")
	require.Error(t, err)
	require.Contains(t, out, "lacks CAP_NET_RAW")
}
