package endtoend

import (
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"
)

// spareOffset is the distance from a service's first port to its spare port.
const spareOffset = 10_000

// addBystanders adds what real hosts have, and what must change no count. Each service gets a spare port. Each host and
// a container on it hold idle connections to the spare port of web, in both families.
//
// The connections begin before a situation is arranged, so they depend on neither its firewalls nor its servers.
func (s *site) addBystanders() {
	for _, h := range s.hosts {
		h.hasSparePorts = true
		h.connectBystanders(h.machine, s.addPod(h))
	}
}

// connectBystanders connects each client to both addresses of the host. It leaves no listener.
func (h *host) connectBystanders(clients ...machine) {
	const port = 80 + spareOffset
	ln := h.ListenForTest(h.t, "tcp", fmt.Sprint(":", port))
	defer ln.Close()
	for _, client := range clients {
		for _, addr := range h.Addrs() {
			client.DialForTest(h.t, "tcp", netip.AddrPortFrom(addr, port).String())
			accepted, err := ln.Accept()
			require.NoError(h.t, err)
			h.t.Cleanup(func() { accepted.Close() })
		}
	}
}

// addPod adds a container that is routed as Calico does it. Docker's rules would make the host forward packets and track
// connections, and some situations are about hosts that do neither. The interface has a group of its own, so that it
// stays up when a situation cuts the host off.
func (s *site) addPod(h *host) machine {
	pod := addMachine(s.t, s.lab, h.fillIn("pod@"))
	h.shell(`ip -batch - <<-END
		link add pod0 group 1 type veth peer name eth0 netns ` + pod.Namespace() + `
		link set pod0 address ee:ee:ee:ee:ee:ee addrgenmode none
		link set pod0 up
		route add 10.233.0.2 dev pod0
		route add fd00:233::2 dev pod0
		neighbour add 10.233.0.2 dev pod0 lladdr ee:ee:ee:ee:ee:02
		neighbour add fd00:233::2 dev pod0 lladdr ee:ee:ee:ee:ee:02
	END`)
	pod.shell(`ip -batch - <<-END
		link set eth0 address ee:ee:ee:ee:ee:02 up
		address add 10.233.0.2 dev eth0
		address add fd00:233::2 dev eth0 nodad
		neighbour add 169.254.1.1 dev eth0 lladdr ee:ee:ee:ee:ee:ee
		neighbour add fe80::1 dev eth0 lladdr ee:ee:ee:ee:ee:ee
		route add default via 169.254.1.1 dev eth0 onlink
		route add default via fe80::1 dev eth0
	END`)
	return pod
}

// addSparePorts returns the YAML of a list of services, in which each has one more port, after its others.
func addSparePorts(t *testing.T, text string) string {
	t.Helper()
	var services []map[string]yaml.Node
	require.NoError(t, yaml.Unmarshal([]byte(text), &services))
	for _, service := range services {
		given := service["port"]
		ports := given.Content
		if given.Kind == yaml.ScalarNode {
			ports = []*yaml.Node{&given}
		}
		require.NotEmpty(t, ports, "a service has no port: %s", text)
		rangeStart, _, _ := strings.Cut(ports[0].Value, "-")
		first, err := strconv.Atoi(rangeStart)
		require.NoError(t, err)
		spare := &yaml.Node{Kind: yaml.ScalarNode, Value: strconv.Itoa(first + spareOffset)}
		service["port"] = yaml.Node{Kind: yaml.SequenceNode, Content: append(ports, spare)}
	}
	var list yaml.Node
	require.NoError(t, list.Encode(services))
	list.Style = yaml.FlowStyle
	line, err := yaml.Marshal(&list)
	require.NoError(t, err)
	return strings.TrimSpace(string(line))
}
