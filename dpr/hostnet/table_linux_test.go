package hostnet

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/dprtest"
)

// The filter hides no flow that shares its count with others, whoever adds or removes these.
func TestFlowsThatShareACount(t *testing.T) {
	k := newKernel(t, 0)
	table, s, other := k.datapath.flows, k.see(0), k.see(0)
	other.client = netip.AddrPortFrom(s.client.Addr(), s.client.Port()+uint16(len(table.filter)))
	verdict := func(s sight) string {
		v, _ := k.run(t, k.datapath.objects.Ingress, dprtest.TCP(s.client, s.own, data))
		return v
	}
	forget := k.carry(t, s, linked)
	require.Equal(t, "pass, local", verdict(other))
	k.carry(t, other, linked)()
	for f := range k.flows.Flows() {
		key := keyOf(&f)
		require.Error(t, table.add(&key, new(datapathFlow)))
		key.Port++
		require.Error(t, table.remove(&key))
	}
	require.Equal(t, "redirect, carried", verdict(s))
	forget()
	require.True(t, table.empty())
}
