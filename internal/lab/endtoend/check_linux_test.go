package endtoend

import (
	"maps"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// "carom check" and "carom run" agree about a host, word for word. A refusal is one line that names the
// cause and the remedy, and leaves the host as it was.
func TestCheckAgreesWithRun(t *testing.T) { onBoth(t, testCheckAgreesWithRun) }

func testCheckAgreesWithRun(t *testing.T, datapath string) {
	logtest.Expect(t, "pin cannot be used", logtest.ServerDown) // the hosts in this file have no server
	var ingressQdisc, sharedBlock string
	if datapath == userspace || !skip.HasLinux(6, 6) { // only tcx needs no qdisc
		ingressQdisc = `interface eth0 has an ingress qdisc.*: replace it .*clsact`
		sharedBlock = `interface eth0 shares its (egress )?filters.*: `
	}
	for _, row := range []struct {
		name    string
		only    string // the datapath, if the row is about one
		arrange func(*host)
		refusal string // a regular expression; empty if the router runs
		warning string // what both must say although it runs
		note    string // why the router chooses user space, which both must say without a warning
	}{
		{name: "plain", arrange: func(*host) {}},
		{
			name:    "check-says-ready",
			arrange: func(h *host) { h.config["services"] = "[{name: web, port: 80, addrs: [198.51.100.50]}]" },
			refusal: `address 198.51.100.50 of a service is on no interface: set interfaces`,
		},
		{
			name:    "foreign-addr",
			arrange: func(h *host) { h.config["addr"] = "198.51.100.50" },
			refusal: `198.51.100.50 is not on any interface of this host: give one of its own`,
		},
		{
			name: "no-ethernet", only: bpf, // the other one runs on such interfaces
			arrange: func(h *host) {
				h.shell("ip tuntap add vpn0 mode tun; ip addr add 10.66.0.1/24 dev vpn0")
				h.config["addr"], h.config["services"] = "10.66.0.1", "[{name: web, port: 80, addrs: [198.51.100.1]}]"
			},
			refusal: `interface vpn0 has no Ethernet headers.*: use the one in user space, or give`,
		},
		{name: "ingress-qdisc", arrange: func(h *host) { h.shell("tc qdisc add dev eth0 ingress") }, refusal: ingressQdisc},
		{name: "shared-block", arrange: func(h *host) { h.shell("tc qdisc add dev eth0 egress_block 7 clsact") }, refusal: sharedBlock},
		{
			name:    "no-CAP_NET_RAW",
			arrange: func(h *host) { h.prefix = "setpriv --bounding-set=-net_raw" },
			refusal: `lacks CAP_NET_RAW: `,
		},
		{
			name: "auto-without-CAP_NET_RAW", only: userspace, // there is nothing to fall back to
			arrange: func(h *host) { h.config["datapath"], h.prefix = "auto", "setpriv --bounding-set=-all,+net_admin" },
			refusal: `lacks CAP_NET_RAW: .*--cap-add=NET_RAW`,
		},
		{
			name: "auto-without-BPF", only: userspace,
			arrange: func(h *host) { h.config["datapath"] = "auto" },
			note:    "lacks CAP_BPF, CAP_PERFMON",
		},
		{
			name: "auto-without-pin", only: bpf,
			arrange: func(h *host) {
				h.config["datapath"] = "auto"
				h.config["pin"] = filepath.Join(h.dir, "pins")
			},
			note: "is in no BPF file system",
		},
		{
			name: "no-CAP_PERFMON", only: bpf,
			arrange: func(h *host) { h.prefix = "setpriv --bounding-set=-perfmon,-sys_admin" },
			refusal: `lacks CAP_PERFMON: `,
		},
		{name: "control-port-in-use", arrange: func(h *host) { h.occupy("tcp", ":6080") }, refusal: `tunnel_port 6080: .*another process`},
		{name: "report-port-in-use", arrange: func(h *host) { h.occupy("udp", ":6082") }, refusal: `report_port 6082: .*another process`},
		{name: "http-port-in-use", arrange: func(h *host) { h.occupy("tcp", ":6090") }, refusal: `http 127.0.0.1:6090: .*another process`},
		{
			name: "gossip-port-in-use",
			arrange: func(h *host) {
				h.config["transport"], h.config["peers"] = "gossip", "[198.51.100.2]"
				h.occupy("tcp", ":6082")
			},
			refusal: `report_port 6082: .*stop the process that uses it`,
		},
		{
			name: "second-router",
			arrange: func(h *host) {
				first := *h
				first.config = maps.Clone(h.config)
				maps.Copy(first.config, map[string]string{
					"id": "first", "tunnel_port": "7080", "report_port": "7082", "http": `""`, "pin": `""`, "socket": filepath.Join(h.dir, "first"),
				})
				require.True(h.t, first.spawnRouter().awaitStart(h.t))
			},
			refusal: `another router .*"first".*process \d+.*: `,
		},
		{
			name:    "foreign-carom0",
			arrange: func(h *host) { h.shell("ip tuntap add carom0 mode tun") },
			refusal: `another program has the interface carom0.*: `,
		},
		{
			name: "file-at-socket",
			arrange: func(h *host) {
				h.config["socket"] = filepath.Join(h.dir, "notes")
				h.shell("touch " + h.config["socket"])
			},
			refusal: `notes: there is a file or folder with that name: choose`,
		},
		{
			name: "pin-with-dot", only: bpf,
			arrange: func(h *host) { h.config["pin"] += ".d" },
			warning: "names with dots",
		},
		{
			name: "pin-elsewhere", only: bpf,
			arrange: func(h *host) { h.config["pin"] = filepath.Join(h.dir, "pins") },
			warning: "is in no BPF file system",
		},
	} {
		if row.only != "" && row.only != datapath {
			continue
		}
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			h := newSite(t, 1, datapath).host(1)
			row.arrange(h)
			before := h.describeSetup()
			checked, status := h.carom("check")
			require.Equal(t, before, h.describeSetup(), "after check")
			r := h.spawnRouter()
			require.Equal(t, row.refusal == "", r.awaitStart(t), "whether the router runs")
			require.Equal(t, row.refusal == "", status == 0, "whether check says so:\n%s", checked)
			if row.note != "" {
				require.Regexp(t, `(?m)^note: `+bpfUnusable+`.*`+row.note, checked)
				require.NotContains(t, checked, "pin cannot be used")
				h.router = r
				h.requireNoteOnBPF(row.note)
				return
			}
			if row.refusal == "" {
				require.NotContains(t, checked, bpfUnusable)
				require.Contains(t, checked, row.warning)
				require.Contains(t, r.Output(), row.warning)
				return
			}
			require.Equal(t, status, r.Cmd.ProcessState.ExitCode())
			require.Equal(t, withoutWarnings(checked), withoutWarnings(r.Output()))
			require.Regexp(t, `^carom: .*`+row.refusal+`.*\n$`, withoutWarnings(checked))
			require.Equal(t, before, h.describeSetup(), "after run")
		})
	}
}

// Beside a running router, check says what a restart would find: the router's own ports are no obstacle,
// but those of other programs are.
func TestCheckBeforeARestart(t *testing.T) { onBoth(t, testCheckBeforeARestart) }

func testCheckBeforeARestart(t *testing.T, datapath string) {
	logtest.Expect(t, logtest.ServerDown)
	s := newSite(t, 1, datapath)
	h := s.host(1)
	h.occupy("udp", ":7000")
	h.occupy("tcp", ":7001")
	h.occupy("tcp", "127.0.0.2:6090")
	original := maps.Clone(h.config)
	for _, row := range []struct {
		key, value string
		starts     bool
	}{
		{"weight", "50", true},
		{"tunnel_port", "7080", true},
		{"transport", "gossip", true},
		{"tunnel_port", "7001", false},
		{"report_port", "7000", false},
		{"http", "127.0.0.1:7001", false},
		{"http", "198.51.100.1:6090", true},
		{"http", "127.0.0.2:6090", false},
		{"http", "198.51.100.1:6080", false},
		{"http", "198.51.100.50:6090", false},
		{"interfaces", "[eth9]", false},
	} {
		h.config = maps.Clone(original)
		s.startRouters()
		h.config[row.key] = row.value
		checked, status := h.carom("check")
		require.Equal(t, row.starts, status == 0, "%v: %s", row, checked)
		s.stopRouters(unix.SIGTERM)
		r := h.spawnRouter()
		require.Equal(t, row.starts, r.awaitStart(t), row)
		r.stop(unix.SIGTERM)
		require.True(t, row.starts || withoutWarnings(checked) == withoutWarnings(r.Output()), "check: %srun: %s", checked, r.Output())
	}
}

// Monitoring runs checks at any time. They keep neither each other nor a router from starting.
func TestChecksDuringAStart(t *testing.T) { onBoth(t, testChecksDuringAStart) }

func testChecksDuringAStart(t *testing.T, datapath string) {
	logtest.Expect(t, logtest.ServerDown)
	h := newSite(t, 1, datapath).host(1)
	startCheck := func() *exec.Cmd {
		cmd := h.command("check")
		require.NoError(t, h.Start(cmd))
		return cmd
	}
	for _, check := range []*exec.Cmd{startCheck(), startCheck(), startCheck(), startCheck()} {
		require.NoError(t, check.Wait())
	}
	for lead := range 8 {
		check := startCheck()
		time.Sleep(time.Duration(lead) * 20 * time.Millisecond) // so that their steps meet in different ways
		r := h.spawnRouter()
		require.True(t, r.awaitStart(t))
		_ = check.Wait() // it may have found the router in its way
		r.stop(unix.SIGTERM)
	}
}

// onBoth runs a test with each datapath, side by side.
func onBoth(t *testing.T, test func(t *testing.T, datapath string)) {
	lab.Require(t)
	t.Parallel()
	for _, datapath := range datapaths {
		t.Run(datapath, func(t *testing.T) {
			t.Parallel()
			test(t, datapath)
		})
	}
}

// withoutWarnings removes the warnings of check and run, which old kernels cause.
func withoutWarnings(output string) string {
	return regexp.MustCompile(`(?m)^(warning: |\S+ level=WARN ).*\n`).ReplaceAllString(output, "")
}

// occupy binds a port until the test ends, as another program would.
func (h *host) occupy(network, address string) {
	if network == "tcp" {
		h.ListenForTest(h.t, network, address)
	} else {
		h.ListenPacketForTest(h.t, network, address)
	}
}

// describeSetup lists what a router might leave behind on a host, or take from others.
func (h *host) describeSetup() string {
	return h.describeKernel() + h.shell("find "+h.dir+" ! -name carom.yaml | sort")
}

// describeKernel lists what either datapath might leave in a host's kernel.
func (h *host) describeKernel() string {
	all := h.shell(`ip -br addr; ip rule; ip route show table all; nft list tables
		tc qdisc; tc filter show dev eth0 ingress; tc filter show dev eth0 egress`)
	return regexp.MustCompile(` refcnt \d+`).ReplaceAllString(all, "") + h.listPins()
}
