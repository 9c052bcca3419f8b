package lab

import (
	"flag"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	workFolder = flag.String("in", "", "the `folder` in which KUBERNETES.md's commands find the folder release")
	guard      = flag.String("guard", "", "the command carom, a `program` for the slow scenarios; without it they are left out")
)

const excludeLabel = "node.kubernetes.io/exclude-from-external-load-balancers"

// web is the routers' name for the Service web.
const web = "web.default"

var (
	// balanced dials the Service web, and control one with the same pods and addresses that has only kube-proxy.
	balanced = client{network: "tcp", port: 80, patience: patience}
	control  = client{network: "tcp", port: 90, patience: controlPatience}

	onePodEach = map[string]int{"n1": 1, "n2": 1, "n3": 1}
	third      = [2]int{28, 39}
)

// TestKubernetes installs carom as KUBERNETES.md says, plays the scenarios, and removes it. It runs under
// "lab.sh client", after the release's image is loaded. Each connection also checks that its pod sees the client's address.
func TestKubernetes(t *testing.T) {
	if os.Getenv("CAROM_IN_LAB") == "" {
		t.Skip("it needs a cluster: .ci/kubernetes runs it")
	}
	t.Cleanup(func() { logFailure(t) })
	before := make(map[string]string)
	for _, node := range nodes {
		before[node] = listTraces(t, node)
	}
	followGuide := func(t *testing.T, verb string) {
		began := time.Now()
		run(t, "", "env", "-C", *workFolder, "sh", "-c", fromGuide(t, `(?m)^    (kubectl `+verb+` -f .*)$`))
		t.Logf("kubectl %s: %.0f s", verb, time.Since(began).Seconds())
	}

	kubectl(t, "label nodes --all "+excludeLabel+"=") // as on control planes
	followGuide(t, "apply")
	for _, verb := range []string{"set env", "patch"} {
		run(t, "", "sh", "-c", fromGuide(t, `(?m)^    (kubectl -n carom `+verb+` .*)$`))
	}
	apply(t, pods("web", ""))
	awaitRollout(t, "carom -n carom") // without any Service
	apply(t, service("web", class(t), "80", "443", "53, protocol: UDP"), service("control", "type: LoadBalancer, loadBalancerClass: none, externalTrafficPolicy: Local", "90, nodePort: 30090"))
	kubectl(t, `patch service control --subresource status -p {"status":{"loadBalancer":{"ingress":[{"ip":"10.77.0.1"},{"ip":"10.77.0.2"},{"ip":"10.77.0.3"}]}}}`)
	awaitListed(t, "web", nodes...)
	awaitRules(t, "web")
	await(t, "kube-proxy has the control", func(c *assert.CollectT) {
		result := control.burst(t, 1, "n1")
		result.close()
		assert.Empty(c, result.failed)
	})

	for _, s := range []struct {
		name string
		play func(*testing.T)
		slow bool
	}{
		{name: "the API is away", play: apiIsAway}, // first, since the watches take a while to return
		{name: "all dial one node", play: allDialOne},
		{name: "dual stack, without a class", play: dualStack},
		{name: "commands in the pod", play: commandsInPod},
		{name: "rights", play: rights},
		{name: "session affinity", play: sessionAffinity},
		{name: "refused Services", play: refusedServices},
		{name: "source ranges", play: sourceRanges},
		{name: "uneven pods", play: unevenPods},
		{name: "pods roll", play: podsRoll},
		{name: "no pod, and carom rolls and breaks", play: noPod},
		{name: "the only pod is drained", play: onlyPodIsDrained},
		{name: "a node is left out", play: func(t *testing.T) { nodeIsLeftOut(t, before["n3"]) }, slow: true},
		{name: "no router has crashed", play: func(t *testing.T) {
			require.Equal(t, "0 0 0", kubectl(t, "-n carom get pods -o jsonpath={..restartCount}"))
		}},
		{name: "a node dies", play: nodeDies},
	} {
		ok := s.slow && *guard == "" || t.Run(s.name, func(t *testing.T) {
			awaitWeights(t, web, onePodEach)
			awaitIdle(t, nodes...)
			s.play(t)
		})
		require.True(t, ok, "the other scenarios would start from what this one has left")
	}

	t.Run("removal", func(t *testing.T) {
		awaitWeights(t, web, onePodEach)
		awaitIdle(t, nodes...)
		balanced.burst(t, 60, "n1").requireShares(t, [2]int{1, 98}) // for these a router would leave its state behind
		require.NotEqual(t, before["n1"], listTraces(t, "n1"))
		followGuide(t, "delete")
		for _, node := range nodes {
			require.Equal(t, before[node], listTraces(t, node), node)
		}
		require.Equal(t, map[string]int{"n1": 30}, balanced.burst(t, 30, "n1").served, "kube-proxy goes on alone")
	})
}

// class returns KUBERNETES.md's fields that give a Service to carom.
func class(t *testing.T) string {
	return strings.ReplaceAll(fromGuide(t, `(?m)^    (type: LoadBalancer(?:\n    .+)+)`), "\n    ", ", ")
}

func logFailure(t *testing.T) {
	if t.Failed() {
		t.Log(run(t, "", "sh", "-c", `kubectl get nodes,pods,services -A -o wide; kubectl get events -n carom | grep -v MissingClusterDNS | tail
			kubectl -n carom logs -l app.kubernetes.io/name=carom --prefix --tail 60; true`))
	}
}

func allDialOne(t *testing.T) {
	patient := control
	patient.patience = patience
	alone, result := patient.burst(t, burstSize, "n1"), balanced.burst(t, burstSize, "n1")
	t.Logf("kube-proxy alone: %v", alone)
	t.Logf("carom: %v", result)
	require.Equal(t, map[string]int{"n1": burstSize}, alone.served)
	result.requireShares(t, third, third, third)
	result.requireAlive(t, "")

	second := client{network: "tcp", port: 443, patience: patience}.burst(t, 90, "n1")
	t.Logf("carom, second port: %v", second)
	second.requireShares(t, [2]int{1, 98})

	awaitWeights(t, web+".udp", onePodEach)
	datagrams := client{network: "udp", port: 53, patience: patience}.burst(t, burstSize, "n1")
	t.Logf("carom, UDP: %v", datagrams)
	// A single datagram counts as load for only a second, so the exact shares depend on timing.
	datagrams.requireShares(t, [2]int{1, 98}, [2]int{1, 98}, [2]int{1, 98})
}

func dualStack(t *testing.T) {
	apply(t, service("dual", "type: LoadBalancer, externalTrafficPolicy: Local, ipFamilyPolicy: RequireDualStack", "60"))
	defer kubectl(t, "delete service dual")
	awaitWeights(t, "dual.default", onePodEach)
	awaitRules(t, "dual", "fd77::1", "fd77::2", "fd77::3")
	result := client{network: "tcp6", port: 60, patience: patience}.burst(t, 90, "n1")
	t.Logf("carom, IPv6: %v", result)
	result.requireShares(t, [2]int{1, 98})
	result.requireAlive(t, "")
}

func commandsInPod(t *testing.T) {
	open := balanced.burst(t, 30, "n1").open
	i := slices.IndexFunc(open, func(c *conn) bool { return c.node != "n1" })
	require.GreaterOrEqual(t, i, 0, "one is redirected")
	status := fromGuide(t, `(?m)^    kubectl (.* -- carom status)$`)
	shown := kubectl(t, status)
	t.Log("\n" + shown)
	require.Regexp(t, `(?s)n1.*n2.*n3`, shown)
	require.Contains(t, shown, web)
	shown = kubectl(t, strings.TrimSuffix(status, "status")+"explain "+open[i].LocalAddr().String())
	t.Log("\n" + shown)
	require.Regexp(t, `(?s)`+open[i].node+`.*CANDIDATE`, shown)
	require.Contains(t, on(t, "n1", "curl -sf --noproxy '*' http://127.0.0.1:6090/metrics"), `carom_redirected_flows{peer="`+open[i].node+`",service="`+web+`"}`)
	require.Contains(t, on(t, "n1", "curl -sf --noproxy '*' http://127.0.0.1:6090/"), "<title>")
}

func rights(t *testing.T) {
	for action, want := range map[string]string{
		"patch services --subresource status": "yes", "patch services": "no", "update services": "no", "create services": "no",
		"patch nodes": "no", "list pods": "no", "get secrets": "no", "create secrets -n carom": "no", "get secrets/other -n carom": "no",
	} {
		answer := run(t, "", "sh", "-c", "kubectl auth can-i --as system:serviceaccount:carom:carom "+action+" || true")
		require.Equal(t, want+"\n", answer, action)
	}
}

func sessionAffinity(t *testing.T) {
	const clients, each = 15, 4
	apply(t, service("sticky", class(t)+", sessionAffinity: ClientIP", "70"))
	defer kubectl(t, "delete service sticky")
	awaitWeights(t, "sticky.default", onePodEach)
	awaitRules(t, "sticky")
	moved, used := map[int]int{}, map[string]bool{}
	for i := range clients {
		from := net.IPv4(10, 78, 0, byte(101+i))
		run(t, "", "ip", "addr", "replace", from.String()+"/24", "dev", "eth0")
		for _, port := range []int{70, balanced.port} {
			result := client{network: "tcp", port: port, from: from, patience: patience}.burst(t, each, "n1")
			require.Empty(t, result.failed)
			if len(result.served) > 1 {
				moved[port]++
			} else if port == 70 {
				used[result.open[0].node] = true
			}
		}
	}
	t.Logf("of %d clients, %d reach several nodes with affinity, and %d without; with it they are on %v",
		clients, moved[70], moved[balanced.port], slices.Sorted(maps.Keys(used)))
	require.Zero(t, moved[70])
	require.NotZero(t, moved[balanced.port])
	require.Greater(t, len(used), 1)
}

func refusedServices(t *testing.T) {
	server := filepath.Join(os.Getenv("CAROM_LAB"), "tools", "server")
	on(t, "n2", "NODE_NAME=program setsid -f "+server+" >/dev/null 2>&1")
	program := client{network: "tcp", port: 8080, patience: patience}
	await(t, "a program listens on n2", func(c *assert.CollectT) { assert.Empty(c, program.burst(t, 1, "n2").failed) })
	var many []string
	for i := range 40 {
		many = append(many, fmt.Sprint(1000+2*i))
	}
	refused := []struct {
		name, fields string
		ports        []string
		event        string
	}{
		{"node-port", class(t), []string{"8080"}, "PortInUse: A program on node n2 listens on TCP port 8080"},
		{"kubelet", class(t), []string{"10250"}, "PortInUse: TCP port 10250 is reserved for kubelet"},
		{"tunnel", class(t), []string{"6080"}, "Rejected: .*6080.*tunnel_port"},
		{"a-twin", class(t), []string{"81", "80"}, "PortInUse: TCP port 80 .* Service default/web"},
		{"foreign", class(t), []string{"90"}, "PortInUse: TCP port 90 .* Service default/control"},
		{"foreign-node-port", class(t), []string{"30090"}, "PortInUse: TCP port 30090 .* Service default/control"},
		{"cluster", strings.Replace(class(t), "Local", "Cluster", 1), []string{"82"}, "Unsupported: With externalTrafficPolicy Cluster"},
		{"sctp", class(t), []string{"83, protocol: SCTP"}, "Unsupported: .* SCTP port 83"},
		{"many", class(t), many, "Rejected: .*32 ports"},
	}
	var objects, names []string
	for _, r := range refused {
		objects, names = append(objects, service(r.name, r.fields, r.ports...)), append(names, r.name)
	}
	stop := balanced.stream(t, nodes...)
	apply(t, objects...)
	defer kubectl(t, "delete service "+strings.Join(names, " "))
	for _, r := range refused {
		var said string
		await(t, "an Event for "+r.name, func(c *assert.CollectT) {
			said = listEvents(c, r.name)
			assert.Regexp(c, `^`+r.event+`.*\n$`, said)
		})
		t.Logf("%s: %s", r.name, strings.TrimSpace(said))
		if r.name == "node-port" {
			awaitListed(t, r.name, "n1", "n3")
		} else {
			awaitListed(t, r.name)
		}
	}
	require.Equal(t, map[string]int{"program": 10}, program.burst(t, 10, "n2").served)
	result := stop()
	t.Logf("web meanwhile: %v", result)
	require.Empty(t, result.failed)
	awaitListed(t, "web", nodes...)
}

// sourceRanges has strangers dial all nodes, of which n1 has no pod. kube-proxy must drop them, and the routers must
// blame no node for that silence. The members of the ranges must be redirected and served meanwhile.
func sourceRanges(t *testing.T) {
	const name, port = "office", 62
	// watchTime is longer than a node may serve nobody before it is unlisted, or answer nobody before it is ejected.
	const watchTime = 18 * time.Second
	// strangerPatience lets a stranger retransmit its SYN, which a router may then send to another node.
	const strangerPatience = 8 * time.Second
	entries, routed := []string{"n1", "n2"}, []string{name + ".default", name + ".default.udp"}
	var members, strangers []client
	for _, family := range []struct{ suffix, member, stranger, flags string }{
		{"4", "10.78.0.100", "10.78.0.200", ""},
		{"6", "fd78::100", "fd78::200", " nodad"},
	} {
		on(t, "client", "ip addr add "+family.stranger+" dev eth0"+family.flags)
		defer on(t, "client", "ip addr del "+family.stranger+" dev eth0")
		for _, proto := range []string{"tcp", "udp"} {
			network := proto + family.suffix
			members = append(members, client{network: network, port: port, from: net.ParseIP(family.member), patience: patience})
			strangers = append(strangers, client{network: network, port: port, from: net.ParseIP(family.stranger), patience: strangerPatience})
		}
	}
	const fields = `, ipFamilyPolicy: RequireDualStack, loadBalancerSourceRanges: [10.78.0.100/32, "fd78::100/128"]`
	apply(t, service(name, class(t)+fields, fmt.Sprint(port), fmt.Sprint(port, ", protocol: UDP")))
	defer kubectl(t, "delete service "+name)
	awaitRules(t, name, "fd77::1", "fd77::2", "fd77::3")
	weights := emptyFirstNode(t)
	for _, r := range routed {
		awaitWeights(t, r, weights)
	}
	listed := listAddrs(t, name)
	requireNobodyBlamed := func() {
		hosts := viewHosts(t)
		require.NotEmpty(t, hosts["n2"].Exclusions, "the view shows exclusions, such as that of n1")
		for _, r := range routed {
			requireWeights(t, hosts, r, weights)
		}
		require.Equal(t, listed, listAddrs(t, name))
	}

	var stops []func() *tally
	for _, stranger := range strangers {
		stops = append(stops, stranger.stream(t, nodes...))
	}
	// One UDP flow talks to one node. The other hears only strangers, so it answers nobody, unlike the first.
	flow, err := client{network: "udp4", port: port, from: members[0].from, patience: patience}.dial("n2")
	require.NoError(t, err)
	defer flow.Close()
	for began := time.Now(); time.Since(began) < watchTime; time.Sleep(200 * time.Millisecond) {
		_, err = flow.Write([]byte("?"))
		require.NoError(t, err)
		_, err = flow.Read(make([]byte, 64))
		require.NoError(t, err)
		requireNobodyBlamed()
	}
	for _, member := range members {
		for _, entry := range entries {
			result := member.burst(t, 60, entry)
			t.Logf("admitted, %s at %s: %v", member.network, entry, result)
			result.requireShares(t, [2]int{0, 0}, [2]int{1, 99}, [2]int{1, 99})
			result.close()
		}
		requireNobodyBlamed()
	}
	var stopping sync.WaitGroup
	for _, stop := range stops {
		stopping.Go(func() { stop() })
	}
	stopping.Wait()
	for i, stop := range stops {
		result := stop()
		t.Logf("strangers, %s: %v", strangers[i].network, result)
		require.Equal(t, map[string]int{"timeout": result.dialled}, result.failed)
	}
	requireNobodyBlamed()
	require.NotContains(t, listEvents(t, name), "NodeUnlisted")

	kubectl(t, "patch service "+name+` -p {"spec":{"loadBalancerSourceRanges":null}}`)
	for _, stranger := range strangers {
		stranger.patience = controlPatience
		await(t, "only the ranges have kept the strangers out", func(c *assert.CollectT) {
			assert.Empty(c, stranger.burst(t, 10, entries...).failed)
		})
	}
}

func unevenPods(t *testing.T) {
	apply(t, pods("web-b", "kubernetes.io/hostname: n3"), pods("web-c", "kubernetes.io/hostname: n3"))
	defer kubectl(t, "delete daemonset web-b web-c")
	awaitWeights(t, web, map[string]int{"n1": 1, "n2": 1, "n3": 3})
	alone, result := control.burst(t, burstSize, nodes...), balanced.burst(t, burstSize, nodes...)
	t.Logf("kube-proxy alone: %v", alone)
	t.Logf("carom: %v", result)
	result.requireShares(t, [2]int{15, 25}, [2]int{15, 25}, [2]int{52, 68})
}

func podsRoll(t *testing.T) {
	alone, stop := control.stream(t, nodes...), balanced.stream(t, nodes...)
	kubectl(t, "rollout restart daemonset web")
	awaitRollout(t, "web")
	t.Logf("kube-proxy alone: %v", alone())
	t.Logf("carom: %v", stop())
	require.Empty(t, stop().failed)
}

// emptyFirstNode keeps the pods off n1 until the test ends, and returns the nodes' weights.
func emptyFirstNode(t *testing.T) map[string]int {
	kubectl(t, "label node n1 empty=yes")
	t.Cleanup(func() { kubectl(t, "label node n1 empty-") })
	weights := map[string]int{"n1": 0, "n2": 1, "n3": 1}
	awaitWeights(t, web, weights)
	await(t, "the pod has ended", func(c *assert.CollectT) {
		assert.Empty(c, kubectl(c, "get pods -l app=web --field-selector spec.nodeName=n1 -o name"))
		assert.Empty(c, control.burst(t, 1, "n1").served)
	})
	return weights
}

func noPod(t *testing.T) {
	weights := emptyFirstNode(t)
	alone, result := control.burst(t, 100, "n1"), balanced.burst(t, burstSize, "n1")
	t.Logf("kube-proxy alone: %v", alone)
	t.Logf("carom: %v", result)
	require.Empty(t, alone.served)
	result.requireShares(t, [2]int{0, 0}, [2]int{40, 60})

	follower := balanced.following(t, "web")
	empty, others := follower.stream(t, "n1"), balanced.stream(t, "n2", "n3")
	kubectl(t, "label nodes --all "+excludeLabel+"-")
	kubectl(t, "apply -f "+filepath.Join(*workFolder, "release/carom-kubernetes.yaml")) // that brings the affinity back, in a rollout
	awaitRollout(t, "carom -n carom")
	awaitWeights(t, web, weights)
	t.Logf("carom rolls, at the node without a pod: %v", empty())
	t.Logf("carom rolls, at the others: %v", others())
	require.Empty(t, empty().failed)
	require.Empty(t, others().failed)
	result.requireAlive(t, "")

	// A rollout of a wrong image would stop at any one node, so this gives the image to the pod of n1.
	awaitListed(t, "web", nodes...)
	router, began := kubectl(t, "-n carom get pods --field-selector spec.nodeName=n1 -o name"), time.Now()
	kubectl(t, "-n carom set image "+router+" carom=localhost/missing:1")
	awaitListed(t, "web", "n2", "n3")
	t.Logf("with a wrong image, n1 is unlisted after %.0f s", time.Since(began).Seconds())
	await(t, "an Event says why", func(c *assert.CollectT) {
		assert.Regexp(c, "NodeUnlisted: Node n1 .* its router is not ready", listEvents(c, "web"))
	})
	require.Empty(t, follower.burst(t, 30, nodes...).failed)
	result.requireAlive(t, "")
	kubectl(t, "-n carom delete "+router)
	awaitListed(t, "web", nodes...)
}

// onlyPodIsDrained has a pod that serves on while it terminates. Its successor starts only when the test says so.
func onlyPodIsDrained(t *testing.T) {
	pod := func(node string) string {
		return fmt.Sprintf(`{apiVersion: v1, kind: Pod, metadata: {name: only-%[1]s, labels: {app: only}}, spec: {nodeName: %[1]s, terminationGracePeriodSeconds: 600,
containers: [{name: server, image: "localhost/server:1", env: [{name: NODE_NAME, value: %[1]s}], lifecycle: {preStop: {sleep: {seconds: 600}}},
readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, failureThreshold: 60}}]}}`, node)
	}
	apply(t, pod("n3"), strings.Replace(service("only", class(t), "61"), "app: web", "app: only", 1))
	defer kubectl(t, "delete service/only pod/only-n2 pod/only-n3 --force --ignore-not-found")
	awaitWeights(t, "only.default", map[string]int{"n1": 0, "n2": 0, "n3": 1})
	awaitRules(t, "only")
	dialler := client{network: "tcp", port: 61, patience: patience}
	stop := dialler.stream(t, nodes...)
	// This is what "kubectl drain" does, which would also wait for the pod's end.
	run(t, `{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "only-n3"}}`,
		"kubectl", "create", "--raw", "/api/v1/namespaces/default/pods/only-n3/eviction", "-f", "-")
	kubectl(t, "wait endpointslices -l kubernetes.io/service-name=only --for jsonpath={.endpoints[0].conditions.terminating}=true")
	require.Equal(t, map[string]int{"n3": burstSize}, dialler.burst(t, burstSize, nodes...).served)
	apply(t, pod("n2"))
	awaitWeights(t, "only.default", map[string]int{"n1": 0, "n2": 1, "n3": 0})
	t.Logf("carom: %v", stop())
	require.Empty(t, stop().failed)
}

func apiIsAway(t *testing.T) {
	const toAPI = "'( dport = 443 or dport = 6443 )'"
	const rule = " INPUT -i br0 -p tcp --dport 6443 -j REJECT --reject-with tcp-reset"
	on(t, "cp", "iptables -A"+rule)
	defer on(t, "cp", "iptables -D"+rule)
	for _, node := range nodes { // or the watches would not notice
		on(t, node, "ss -K "+toAPI+" >/dev/null")
	}
	result := balanced.burst(t, 2*burstSize, "n1")
	t.Logf("carom: %v", result)
	for _, node := range nodes {
		require.Empty(t, on(t, node, "ss -Ht state established "+toAPI), "%s has no API", node)
	}
	result.requireShares(t, third, third, third)
}

func nodeIsLeftOut(t *testing.T, traces string) {
	const label, drain = "label node n3 " + excludeLabel, "-n carom exec daemonset/carom -- carom drain n3"
	stop := balanced.stream(t, nodes...)
	kubectl(t, drain)
	awaitListed(t, "web", "n1", "n2")
	late := balanced.burst(t, 60, "n3") // their resolvers still have the address
	require.Empty(t, late.failed)
	late.close()
	t.Logf("n3 is unlisted: %v", stop())
	require.Empty(t, stop().failed)
	kubectl(t, drain+" --keep --wait")
	kubectl(t, label+"=")
	defer kubectl(t, label+"-")
	await(t, "nothing is left on n3, and the others have forgotten it", func(c *assert.CollectT) {
		assert.Equal(c, traces, listTraces(c, "n3"))
		assert.NotContains(c, viewHosts(c), "n3")
	})
	result := balanced.burst(t, 100, "n1")
	t.Logf("carom: %v", result)
	result.requireShares(t, [2]int{1, 99}, [2]int{1, 99}, [2]int{0, 0})
}

// nodeDies has no control: carom's takeover of the address would help that, too.
func nodeDies(t *testing.T) {
	old := balanced.burst(t, 150, "n1")
	old.requireShares(t, [2]int{1, 98})
	lab(t, "crash", "1")
	old.requireAlive(t, "n1")
	t.Logf("before: %v; all live that n1 did not serve", old)
	result := balanced.burst(t, burstSize, "n1")
	t.Logf("n1 is dead: %v", result)
	result.requireShares(t, [2]int{0, 0}, [2]int{1, 99})
	if *guard == "" { // n1 would reset the clients, and their pods would wait for them
		old.close()
		result.close()
		awaitIdle(t, "n2", "n3")
		lab(t, "boot", "1")
		return
	}

	awaitListed(t, "web", "n2", "n3")
	late := balanced.burst(t, 60, "n1")
	t.Logf("after Kubernetes has noticed: %v", late)
	require.Empty(t, late.failed)
	config := filepath.Join(t.TempDir(), "carom.yaml")
	require.NoError(t, os.WriteFile(config, []byte("services: {port: 80}"), 0o600))
	lab(t, "boot", "1", *guard, "guard", "--timeout", "5m", "--config", config)
	result.requireAlive(t, "") // the first waits for the router
	awaitListed(t, "web", nodes...)
	awaitWeights(t, web, onePodEach)
	result.requireAlive(t, "")
	t.Logf("all %d connections live through the boot of n1 with its guard", len(result.open))
}
