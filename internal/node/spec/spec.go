// Package spec has the specification that a router follows. Package node resolves a Config into one, and explains the
// settings. This package derives what the router's parts need from it, and says which changes a running router can make.
package spec

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/resource"
)

// A Spec is what a router is to do. Its values are valid and resolved, so a zero is a zero and stands for no default. It
// shares no memory with the program's Config, and is immutable. It is only data: what a node learns while it runs is kept by
// the supervisor or the router.
type Spec struct {
	Services []Service
	Identity
	Reporting
	Forwarding
	Takeover
	Program
}

// A Source resolves one configuration. old is the Spec that the result replaces, or nil for a node's first one. An error
// names the field that is invalid, or that cannot change, and says what to do. If the result has an AddrErr, another call
// may find the address.
type Source func(old *Spec) (*Spec, error)

// An Identity is how the peers know this host. The reports, the tunnel and the control channel all use it.
type Identity struct {
	ID, Cluster  string
	HasDefaultID bool // ID is the hostname, as it was when the node or an earlier one started
	Addr         netip.Addr
	AddrErr      error // why no address was found, so that Addr is a loopback address
	TunnelPort   uint16
	Keys         []string
	Keyring      *reports.Keyring // made from Keys
}

// Reporting has the settings of the load reports and their transport.
type Reporting struct {
	Weight     int
	Period     time.Duration
	ReportPort uint16
	Transport  loadinfo.Transport // nil if reports go directly to Peers
	Peers      []string
}

// Forwarding has the settings of the data plane: the engine, the datapath and the probes of the paths.
type Forwarding struct {
	Datapath       Datapath
	TUN            TUN      // the program's own, if it has given one
	Pin            string   // empty if no state is to stay for the next router
	Interface      string   // empty for the one that has Addr
	Interfaces     []string // if it is empty, the machine finds them by the services' addresses
	AliasPrefixes  []netip.Prefix
	ForwardingMode dpr.ForwardingMode
	NoPathCheck    bool
	MaxFlows       int
	SYNRate        int          // negative for no limit
	Timeouts       dpr.Timeouts // as they were given, since the engine has their defaults
}

// KeepsState reports whether a router that ends is to leave its connections to the next one.
func (f *Forwarding) KeepsState() bool { return f.Pin != "" }

// A Datapath is a kind of datapath.
type Datapath string

// The datapaths. Auto leaves the choice to the machine, which knows what the kernel allows.
const (
	Auto      Datapath = "auto"
	BPF       Datapath = "bpf"
	Userspace Datapath = "userspace"
)

// A TUN is a TUN interface that the program has opened.
type TUN interface {
	io.ReadWriteCloser
	Name() string
}

// Takeover has the settings for the addresses of unreachable hosts.
type Takeover struct {
	NoTakeover    bool
	TakeoverLimit time.Duration
}

// Program has what the embedding program has chosen at its node's start. Each Spec inherits all of it from the last one.
// Only Logger is never nil.
type Program struct {
	Logger          *slog.Logger
	Resources       *resource.Registry
	Handler         http.Handler
	BeforeAttach    func() error
	MoveAddr        func(ctx context.Context, addr netip.Addr) error
	PersistenceFile string
	NoSocket        bool
	RequireRouter   bool

	// IsCommand says that the program is the carom command: it is only a router, and the servers are other programs. So its
	// end is not that of the servers, and no program succeeds its router. Only an access.Command sets these two fields.
	IsCommand bool
	CommandSettings
}

// CommandSettings are those in the command's file that no node.Config has.
type CommandSettings struct {
	Move      string         // the program that moves an address to this host; empty for none
	HTTP      netip.AddrPort // the address of the HTTP server; the zero AddrPort for none
	HTTPNames []string       // further names that its Host header may have
	Socket    string         // the path of the socket for commands
	// PausesInDryRun keeps this host from beginning takeovers while all its services are in a dry run. An operator who
	// only measures expects carom to touch no address, unless the file asks for takeovers.
	PausesInDryRun bool
}
