package endtoend

import (
	"context"
	"errors"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

const nobody = 65534

// A droppingProgram embeds the node of h2, and gives up privileges at SIGUSR1. It needs a process of its own, since
// that changes all threads.
type droppingProgram struct {
	Datapath node.Datapath
	Pin      string // empty for none
	Keeps    uint64 // a set of capabilities; with none, the program becomes the user nobody
	Root     string // if not empty, the program only makes this folder its root
}

func (p *droppingProgram) Run(ctx context.Context) error {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGUSR1)
	_, err := node.Start(node.Config{
		ID:            "h2",
		Keys:          []string{"00112233445566778899aabbccddeeff"},
		Services:      []node.Service{{Name: "web", Port: 80}},
		Period:        250 * time.Millisecond,
		Datapath:      p.Datapath,
		Pin:           p.Pin,
		NoPin:         p.Pin == "",
		RequireRouter: true,
	})
	if err != nil {
		return err
	}
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-signals:
			if err := p.drop(); err != nil {
				return err
			}
		}
	}
}

func (p *droppingProgram) drop() error {
	if p.Root != "" {
		return syscall.Chroot(p.Root)
	}
	if p.Keeps == 0 {
		return syscall.Setuid(nobody)
	}
	if errno := setCapabilitiesOfAllThreads(p.Keeps); errno != 0 {
		return errno
	}
	return nil
}

// setCapabilitiesOfAllThreads returns ENOTSUP in a program that uses cgo.
func setCapabilitiesOfAllThreads(set uint64) syscall.Errno {
	header := &unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	low, high := uint32(set), uint32(set>>32)
	sets := &[2]unix.CapUserData{{Effective: low, Permitted: low}, {Effective: high, Permitted: high}}
	_, _, errno := syscall.AllThreadsSyscall(unix.SYS_CAPSET, uintptr(unsafe.Pointer(header)), uintptr(unsafe.Pointer(sets)), 0)
	return errno
}

// A program that gives up privileges says so. Its peer counts on it for a takeover only if that still works.
func TestProgramDropsPrivileges(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	const netAdmin, netRaw = 1 << unix.CAP_NET_ADMIN, 1 << unix.CAP_NET_RAW
	for name, tt := range map[string]struct {
		datapath            string
		isUnpinned          bool
		losesFolder         bool // the folder of pins belongs to another user
		changesRoot         bool
		keeps               uint64
		lost                string
		balances, takesOver bool
	}{
		"setuid-bpf":       {datapath: bpf, lost: "CAP_NET_ADMIN, CAP_NET_RAW, CAP_BPF", balances: true},
		"setuid-userspace": {datapath: userspace, lost: "CAP_NET_ADMIN, CAP_NET_RAW"},
		"setuid-unpinned":  {datapath: bpf, isUnpinned: true, lost: "CAP_NET_ADMIN, CAP_NET_RAW", balances: true, takesOver: true},
		"only-bpf":         {datapath: bpf, keeps: netAdmin | netRaw, lost: "CAP_BPF", balances: true},
		"only-the-folder":  {datapath: bpf, keeps: netAdmin | netRaw | 1<<unix.CAP_BPF, losesFolder: true, lost: "its access to .*", balances: true},
		"chroot":           {datapath: bpf, changesRoot: true, lost: "its access to .*", balances: true},
		"only-net-raw":     {datapath: userspace, keeps: netAdmin, lost: "CAP_NET_RAW", balances: true, takesOver: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if _, _, errno := syscall.AllThreadsSyscall(unix.SYS_GETPID, 0, 0, 0); errno != 0 && tt.keeps != 0 {
				skip.Missing(t, errors.New("with cgo, a program cannot change the capabilities of all its threads: set CGO_ENABLED=0"))
			}
			s := newSite(t, 2, tt.datapath)
			h1, h2 := s.host(1), s.host(2)
			h1.config["period"] = "250ms"
			s.startServers()
			h1.startRouter()
			p := droppingProgram{Datapath: node.Datapath(tt.datapath), Pin: h2.config["pin"], Keeps: tt.keeps}
			if tt.isUnpinned {
				p.Pin = ""
			}
			if tt.changesRoot {
				p.Root = t.TempDir()
			}
			h2.router = &router{launch.SpawnForTest(t, h2.Host, &p, nil).Process}
			h1.awaitLine("status", "h1, this host, may be switched off")
			require.NotContains(t, h1.mustCarom("doctor"), "privileges")

			if tt.losesFolder {
				require.NoError(t, os.Chown(p.Pin, nobody, nobody))
			}
			require.NoError(t, h2.router.Signal(syscall.SIGUSR1))
			h1.awaitOutput("doctor", `bad +privileges +1\n +- h2: the program has given up `+tt.lost+", ")
			require.Contains(t, h2.router.Output(), "event=privileges-lost")
			if !tt.takesOver {
				h1.awaitLine("status", "h1, this host, should not be switched off", "its peers begin no takeover")
			}
			shown := h1.mustCarom("status")
			require.Equal(t, !tt.takesOver, strings.Contains(shown, "Takeovers are off on h2, since the program there has given up"), shown)
			require.NotContains(t, shown, "dry run")

			if tt.balances {
				h1.drain()
				s.dialUntilServedBy(h1, "h2")
			} else {
				h1.awaitLine("status", "h1 redirects no connections of web to h2")
				for range 10 { // The connections stay open, so h2 looks ever more attractive.
					require.Equal(t, "h1", s.mustDial(h1).server)
				}
				s.dialUntilServedBy(h2, "h2")
			}
			if tt.takesOver {
				s.failHost(h1)
				s.dialUntilServedBy(h1, "h2")
			}
		})
	}
}
