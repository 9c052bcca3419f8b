package endtoend

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

const cloudPage = "../../../docs/CLOUD.md"

// A cloud is the network of docs/CLOUD.md. Each card of a host has a link of its own to the fabric, so hosts share no
// Ethernet. The fabric drops packets from addresses that it does not route to their sender, admits only the ports that
// the page lists, and has the provider's API. Nothing leads out of the lab.
//
//	user ──────────── fabric ──────────── h1, h2, h3, h4
//	198.51.100.9      198.51.100.1
type cloud struct {
	t        *testing.T
	lab      *lab.Lab
	isEC2    bool // A host has one card, and the fabric translates the public addresses. Otherwise it has two, as at Hetzner.
	datapath string
	homes    string
	provider *provider
	fabric   machine
	user     *terminal
	hosts    map[int]*terminal // by number
}

const userAddr = "198.51.100.9"

func publicAddr(host int) string { return fmt.Sprint("203.0.113.1", host) }

// asOnHosts puts the floating addresses into a text as the hosts know them.
func (c *cloud) asOnHosts(text string) string {
	if c.isEC2 {
		return strings.ReplaceAll(text, "203.0.113.1", "10.0.0.11")
	}
	return text
}

func newCloud(t *testing.T, client, datapath string) *cloud {
	for _, program := range []string{client, "unshare", "setpriv", "runuser", "useradd", "bash", "ip", "nft", "nginx", "curl", "jq", "openssl"} {
		skip.Without(t, program)
	}
	c := &cloud{t: t, homes: t.TempDir(), isEC2: client == "aws", datapath: datapath, hosts: make(map[int]*terminal)}
	c.lab = lab.NewForTest(t)
	t.Cleanup(c.checkLogs)
	fabric, err := c.lab.AddRouter("fabric", port("internet", "198.51.100.1/24"))
	require.NoError(t, err)
	c.fabric = machine{fabric, t}
	c.provider = &provider{owners: make(map[string]int), reroute: c.reroute}
	for n := 1; n <= providerMachines; n++ {
		c.addLinks(n)
		c.provider.owners[c.asOnHosts(publicAddr(n))] = 0
	}
	c.provider.serve(c.fabric, "198.51.100.1:80", map[string]func(*provider) http.Handler{"hcloud": hetznerAPI, "aws": ec2API}[client])
	c.addFirewall()

	c.user = c.logIn(addMachine(t, c.lab, "user", port("internet", userAddr+"/24")))
	c.user.mustEnter("ip route add default via 198.51.100.1")
	return c
}

// addLinks gives the fabric its ends of a host's links: eth1 leads to eth0 of h1, and eth11 to its eth1. As EC2, the fabric
// answers ARP for the whole subnet.
func (c *cloud) addLinks(n int) {
	if c.isEC2 {
		require.NoError(c.t, c.lab.AddPort(c.fabric.Host, n, port(fmt.Sprint("public", n), "10.0.0.1/32")))
		c.fabric.shell(fmt.Sprintf(`ip route add 10.0.0.1%d dev eth%[1]d
			sysctl -qw net.ipv4.conf.eth%[1]d.proxy_arp=1 net.ipv4.neigh.eth%[1]d.proxy_delay=0
			nft 'table ip elastic { chain in { type nat hook prerouting priority dstnat; ip daddr 203.0.113.1%[1]d dnat to 10.0.0.11%[1]d; }; }'`, n))
		return
	}
	require.NoError(c.t, c.lab.AddPort(c.fabric.Host, n, port(fmt.Sprint("public", n), "172.31.1.1/32")))
	require.NoError(c.t, c.lab.AddPort(c.fabric.Host, 10+n, privatePort(n, "10.0.0.1/32")))
	c.fabric.shell(fmt.Sprintf("ip route add 192.0.2.1%d dev eth%[1]d; ip route add 10.0.0.1%[1]d dev eth1%[1]d", n))
}

// privatePort is an end of a host's link to Hetzner's private network, which is narrower than the public one.
func privatePort(n int, addr string) lab.Port {
	p := port(fmt.Sprint("private", n), addr)
	p.MTU = 1450
	return p
}

func (c *cloud) addFirewall() {
	rules := "fib saddr . iif oif missing drop; ct state established,related accept; "
	rows := regexp.MustCompile(`(?m)^\| (TCP|UDP) (\d+) \| (\S+) \|`).FindAllStringSubmatch(readSection(c.t, cloudPage, "Firewall"), -1)
	for _, row := range rows {
		from := strings.Replace(row[3], "anywhere", "0.0.0.0/0", 1)
		rules += fmt.Sprintf("ip saddr %s %s dport %s accept; ", from, strings.ToLower(row[1]), row[2])
	}
	c.fabric.shell("nft 'table inet provider { chain forward { type filter hook forward priority 0; policy drop; " + rules + "}; }'")
}

// reroute leads a floating address to a host. The API's goroutine calls it.
func (c *cloud) reroute(addr string, n int) {
	via := fmt.Sprint("192.0.2.1", n)
	if c.isEC2 {
		via = fmt.Sprint("10.0.0.1", n)
	}
	if _, err := c.fabric.Run(exec.Command("ip", "route", "replace", addr, "via", via)); err != nil {
		c.t.Error(err)
	}
}

// logIn opens a shell that has the stand-ins of testdata/cloud.bash, and whose clients ask only the fabric's API.
func (c *cloud) logIn(m machine) *terminal {
	tree, err := filepath.Abs("../../..")
	require.NoError(c.t, err)
	awk, err := filepath.EvalSymlinks(skip.Without(c.t, "awk"))
	require.NoError(c.t, err)
	term := m.openShell(filepath.Join(c.homes, m.Name()))
	term.mustEnter(fmt.Sprintf(`TREE=%q AWK=%q; . "$TREE/internal/lab/endtoend/testdata/cloud.bash"`, tree, awk))
	if c.datapath == userspace {
		term.mustEnter("mount --no-mtab -t tmpfs tmpfs /sys/fs/bpf") // A router chooses BPF only if it can pin its state.
	}
	term.mustEnter("export HCLOUD_ENDPOINT=http://198.51.100.1/v1 AWS_ENDPOINT_URL=http://198.51.100.1 AWS_EC2_METADATA_DISABLED=true")
	return term
}

// powerOn boots a host that has nginx, but no carom.
func (c *cloud) powerOn(n int) {
	ports := []lab.Port{port(fmt.Sprint("public", n), fmt.Sprintf("192.0.2.1%d/32", n)), privatePort(n, fmt.Sprintf("10.0.0.1%d/32", n))}
	routes := "ip route add default via 172.31.1.1 dev eth0 onlink && ip route add 10.0.0.0/24 via 10.0.0.1 dev eth1 onlink"
	if c.isEC2 {
		ports = []lab.Port{port(fmt.Sprint("public", n), fmt.Sprintf("10.0.0.1%d/24", n))}
		routes = "ip route add default via 10.0.0.1"
	}
	h := addMachine(c.t, c.lab, fmt.Sprint("h", n), ports...)
	c.fabric.shell("ip neigh flush all") // A host that boots again has new cards.
	c.hosts[n] = c.logIn(h)
	c.hosts[n].mustEnter(routes + " && systemctl start nginx")
}

// powerOff ends a host without a last packet. Its router is frozen first, since it would warn of its links.
func (c *cloud) powerOff(n int) {
	c.hosts[n].mustEnter("kill -STOP $router; ip link set group default down; kill -KILL $router; wait $router; true")
	require.NoError(c.t, c.lab.PowerOff(c.hosts[n].Host))
	delete(c.hosts, n)
}

func (c *cloud) checkLogs() {
	paths, _ := filepath.Glob(filepath.Join(c.homes, "*", "router.log"))
	for _, path := range paths {
		log := readFile(c.t, path)
		if logtest.Check(c.t, log); c.t.Failed() {
			c.t.Logf("%s:\n%s", path, log)
		}
	}
}

// A block is a fenced block of the page whose first line says where it belongs.
type block struct{ language, where, text string }

func readBlocks(t *testing.T, heading string) (blocks []block) {
	for _, m := range regexp.MustCompile("(?s)```(\\w+)\n# on (.*?)\n(.*?)```").FindAllStringSubmatch(readSection(t, cloudPage, heading), -1) {
		blocks = append(blocks, block{m[1], m[2], m[3]})
	}
	require.NotEmpty(t, blocks, heading)
	return blocks
}

// pageCommand matches a command with a here-document, or lines that && joins.
var pageCommand = regexp.MustCompile(`(?m)^.*<<EOF\n(?s:.*?)\nEOF$|^(.*&&( +#.*)?\n)*.+$`)

// follow does what a block says, on the machines that it names. If it names none, they are the given hosts.
func (c *cloud) follow(b block, hosts ...int) {
	c.t.Helper()
	if strings.HasPrefix(b.where, "your own machine") {
		c.user.enterAll(b.text)
		return
	}
	if named := regexp.MustCompile(`\d`).FindAllString(b.where, -1); named != nil {
		hosts = nil
		for _, digit := range named {
			hosts = append(hosts, int(digit[0]-'0'))
		}
	}
	require.NotEmpty(c.t, hosts, b.where)
	for _, n := range hosts {
		own := strings.NewReplacer(
			"private=10.0.0.11 floating=203.0.113.11", fmt.Sprintf("private=10.0.0.1%d floating=%s", n, publicAddr(n)),
			"eni-of-this-host", fmt.Sprint("eni-", n))
		text := c.asOnHosts(own.Replace(b.text))
		if b.language == "yaml" {
			text = regexp.MustCompile(`(?m)^( *\w+):.*`).ReplaceAllString(text, "sed -i 's|^$1:.*|$0|' /etc/carom/carom.yaml")
		}
		c.hosts[n].enterAll(text)
	}
}

// enterAll types commands, each of which must succeed. It repeats "carom doctor", as a reader does who was too quick.
func (term *terminal) enterAll(commands string) {
	term.t.Helper()
	for _, command := range pageCommand.FindAllString(commands, -1) {
		await(term.t, term.Name()+": "+command, func() (string, bool) {
			out, ok := term.enter(command)
			term.t.Logf("%s %s# %s\n%s", time.Now().Format("04:05.0"), term.Name(), command, out)
			require.True(term.t, ok || command == "carom doctor")
			return out, ok
		})
	}
}

// setUp follows the page up to the start of the routers. The lines of changes replace those in the page's file.
func (c *cloud) setUp(changes string, hosts ...int) {
	move := "The program that moves an address"
	if c.isEC2 {
		move = "On Amazon EC2"
	}
	for _, heading := range []string{"Addresses", "The package and the key", move, "The configuration"} {
		for _, b := range readBlocks(c.t, heading) {
			for line := range strings.Lines(changes) {
				key, _, _ := strings.Cut(line, ":")
				b.text = regexp.MustCompile("(?m)^"+key+":.*\n").ReplaceAllLiteralString(b.text, line)
			}
			if isLater := changes != ""; isLater && strings.HasPrefix(b.where, "your own machine") {
				_, copies, _ := strings.Cut(b.text, "for host in h1 h2 h3") // The package and the key exist.
				b.text = fmt.Sprint("for host in h", hosts[0], copies)
			}
			c.follow(b, hosts...)
		}
	}
}

// awaitStatus waits until "carom status" on a host shows exactly these hosts, and all as up.
func (c *cloud) awaitStatus(at int, hosts ...int) {
	c.t.Helper()
	var want []string
	for _, n := range hosts {
		want = append(want, fmt.Sprintf("h%d up %s", n, c.datapath))
	}
	await(c.t, fmt.Sprint("the status shows ", want), func() (string, bool) {
		out, _ := c.hosts[at].enter("carom status")
		var shown []string
		for _, row := range regexp.MustCompile(`(?m)^(h\d) +(\S+) +\S+ +(bpf|userspace)\b`).FindAllStringSubmatch(out, -1) {
			shown = append(shown, strings.Join(row[1:], " "))
		}
		return out, slices.Equal(want, shown)
	})
}

// A webClient is a connection to nginx. Unlike an http.Client, it never repeats a request.
type webClient struct {
	net.Conn
	responses *bufio.Reader
}

func (c *cloud) dial(host int) (*webClient, error) {
	ctx, cancel := context.WithTimeout(context.Background(), waitLimit)
	defer cancel()
	conn, err := c.user.DialContext(ctx, "tcp", publicAddr(host)+":80")
	return &webClient{conn, bufio.NewReader(conn)}, err
}

// request returns the server's host and release, such as "h1 old". The request fills several segments.
func (w *webClient) request() (server string, _ error) {
	_ = w.SetDeadline(time.Now().Add(waitLimit)) // An error shows in the read.
	fmt.Fprintf(w, "GET / HTTP/1.1\r\nHost: www\r\nCookie: %s\r\n\r\n", strings.Repeat("x", 4000))
	response, err := http.ReadResponse(w.responses, nil)
	if err != nil {
		return "", err
	}
	body, err := io.ReadAll(response.Body)
	server, seesClient := strings.CutSuffix(string(body), " "+userAddr+"\n")
	if err == nil && !seesClient {
		err = fmt.Errorf("the response is %q", body)
	}
	return server, err
}

// A webLoad is clients that keep dialling the hosts in DNS, mostly the first. Each connection has three requests.
type webLoad struct {
	*cloud
	stop func()

	mu         sync.Mutex
	dns        []int
	requests   int
	redirected map[string]int // requests, by their server's host and release
	lost       []error
}

func (c *cloud) startLoad(dns ...int) *webLoad {
	load := &webLoad{cloud: c, dns: dns, redirected: make(map[string]int)}
	ctx, cancel := context.WithCancel(c.t.Context())
	var clients sync.WaitGroup
	for client := range 16 {
		clients.Go(func() {
			for time.Sleep(time.Duration(client) * 20 * time.Millisecond); ctx.Err() == nil; {
				load.visit(client)
			}
		})
	}
	load.stop = func() {
		cancel()
		clients.Wait()
	}
	c.t.Cleanup(load.stop)
	return load
}

func (load *webLoad) visit(client int) {
	load.mu.Lock()
	entry := load.dns[0]
	if client < len(load.dns) {
		entry = load.dns[client]
	}
	load.mu.Unlock()
	w, err := load.dial(entry)
	if err == nil {
		defer w.Close()
	}
	for range 3 {
		var server string
		if err == nil {
			server, err = w.request()
		}
		load.record(entry, server, err)
		time.Sleep(100 * time.Millisecond)
	}
}

func (load *webLoad) record(entry int, server string, err error) {
	load.mu.Lock()
	defer load.mu.Unlock()
	load.requests++
	if err != nil {
		load.lost = append(load.lost, fmt.Errorf("%s, at h%d: %w", time.Now().Format("04:05.0"), entry, err))
	} else if !strings.HasPrefix(server, fmt.Sprint("h", entry)) {
		load.redirected[server]++
	}
}

// publish replaces the hosts that DNS lists. Its TTL is 0.
func (load *webLoad) publish(dns ...int) {
	load.mu.Lock()
	defer load.mu.Unlock()
	load.dns = dns
}

// awaitRedirects waits until each of some servers has had a further redirected request. None may have been lost so far.
func (load *webLoad) awaitRedirects(servers ...string) {
	load.t.Helper()
	load.mu.Lock()
	before := maps.Clone(load.redirected)
	load.mu.Unlock()
	await(load.t, fmt.Sprint(servers, " get redirected requests"), func() (string, bool) {
		load.mu.Lock()
		defer load.mu.Unlock()
		require.Empty(load.t, load.lost)
		return fmt.Sprint(load.redirected), !slices.ContainsFunc(servers, func(s string) bool { return load.redirected[s] == before[s] })
	})
}

// The commands of docs/CLOUD.md run as they are written, under load, with the real client of each provider.
func TestCloudPage(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	for _, client := range []string{"hcloud", "aws"} {
		for _, datapath := range datapaths {
			t.Run(client+"/"+datapath, func(t *testing.T) {
				t.Parallel()
				logtest.Expect(t, logtest.Outage, logtest.ServerDown)
				c := newCloud(t, client, datapath)
				c.buildAndChange()
				c.loseHost()
				// The peers have taken over h3 twice since h1 was switched off, so they have had the time for h1.
				require.Equal(t, 1, c.provider.ownerOf(c.asOnHosts(publicAddr(1))), "nobody takes over a retired host")
			})
		}
	}
}

// buildAndChange follows the page from the set-up to the retirement of h1. No request may be lost.
func (c *cloud) buildAndChange() {
	t := c.t
	for n := 1; n <= 3; n++ {
		c.powerOn(n)
	}
	c.setUp("", 1, 2, 3)
	c.awaitStatus(1, 1, 2, 3)
	for _, b := range readBlocks(t, "The first check") {
		c.follow(b)
	}
	load := c.startLoad(1, 2, 3)
	load.awaitRedirects("h2 old", "h3 old")
	c.requireDirect(2)

	for _, b := range readBlocks(t, "Deploying a release") {
		c.follow(b, 1, 2, 3)
	}
	load.awaitRedirects("h2 new", "h3 new")

	adding := readBlocks(t, "Adding a host")
	require.Len(t, adding, 3)
	c.follow(adding[0])
	c.follow(adding[1])
	c.powerOn(4)
	c.setUp(adding[0].text, 4)
	c.follow(adding[2])
	load.publish(1, 2, 3, 4)
	load.awaitRedirects("h4 old")
	c.requireDirect(4)

	load.publish(4, 2, 3)
	for _, b := range readBlocks(t, "Retiring a host") {
		c.follow(b)
	}
	c.powerOff(1)
	c.awaitStatus(2, 2, 3, 4)
	load.awaitRedirects("h2 new", "h3 new")
	load.stop()
	require.Empty(t, load.lost)
	t.Logf("%d requests; redirected to %v", load.requests, load.redirected)

	control, server := c.dialRedirected(4)
	c.hosts[int(server[1]-'0')].mustEnter("systemctl restart nginx")
	_, err := control.request()
	require.Error(t, err, "a restart without a drain loses a request")
}

// requireDirect requires that a host's own requests reach h1, which is busy. They come from its fixed public address.
func (c *cloud) requireDirect(from int) {
	out, _ := c.hosts[from].enter("curl -sS --parallel --parallel-immediate 'http://" + publicAddr(1) + "/[1-20]'")
	require.Equal(c.t, 20, strings.Count(out, "h1 "), out)
}

// dialRedirected returns a connection that a host has redirected, and its server's host and release. The connections
// that the host serves itself stay open, so that it becomes the busiest.
func (c *cloud) dialRedirected(host int) (w *webClient, server string) {
	await(c.t, "a connection is redirected", func() (_ string, ok bool) {
		conn, err := c.dial(host)
		require.NoError(c.t, err)
		c.t.Cleanup(func() { conn.Close() })
		server, err = conn.request()
		require.NoError(c.t, err)
		w = conn
		return server, !strings.HasPrefix(server, fmt.Sprint("h", host))
	})
	return w, server
}

// loseHost lets h3 die and boot, and then never return from a reboot. A connection that it has redirected must outlive all that.
func (c *cloud) loseHost() {
	t := c.t
	blocks := readBlocks(t, "When a host dies")
	require.Len(t, blocks, 2)
	held, _ := c.dialRedirected(3)
	awaitClients := func(owners ...int) {
		t.Helper()
		began := time.Now()
		fresh, err := c.dial(3)
		require.NoError(t, err)
		defer fresh.Close()
		for _, w := range []*webClient{fresh, held} {
			_, err = w.request()
			require.NoError(t, err)
		}
		require.Contains(t, owners, c.provider.ownerOf(c.asOnHosts(publicAddr(3))))
		t.Logf("the clients of h3 are served after %v", time.Since(began))
	}

	c.hosts[3].mustEnter("cp -a /etc/carom ~")
	c.powerOff(3)
	awaitClients(2, 4)
	c.follow(blocks[0])

	c.powerOn(3)
	c.follow(readBlocks(t, "Addresses")[0], 3)
	c.hosts[3].mustEnter("apt install ./carom_*.deb && cp -a ~/carom /etc && systemctl start carom")
	c.awaitStatus(2, 2, 3, 4)
	awaitClients(3)

	c.follow(readBlocks(t, "Rebooting a host")[0])
	c.powerOff(3)
	awaitClients(2, 4)
	c.follow(blocks[1])
	c.awaitStatus(4, 2, 4)
}
