package node

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

func portWith(addrs ...string) (p lab.Port) {
	for _, a := range addrs {
		p.Addrs = append(p.Addrs, netip.MustParsePrefix(a))
	}
	return p
}

// A bareHost has no router.
type bareHost struct{ *lab.Host }

func addBareHost(t *testing.T, l *lab.Lab, name string, addrs ...string) *bareHost {
	h, err := l.AddHostWithPorts(name, portWith(addrs...))
	require.NoError(t, err)
	return &bareHost{Host: h}
}

// inject runs f on the host, with a system call that fails.
func (h *bareHost) inject(in lab.Injection, f func() error) error {
	return in.Do(func() error { return h.Do(f) })
}

// openerAt returns a host with nothing open yet. The first of its service's addresses is the node address.
func openerAt(addrs ...string) *opener {
	cfg := smallConfig()
	cfg.Addr, cfg.Services[0].Addrs, cfg.MaxFlows = ips(addrs[0])[0], ips(addrs...), 1024
	cfg.Datapath = BPF
	cfg, _ = cfg.withDefaults() // some tests need addresses that it refuses
	return &opener{cfg: cfg}
}
