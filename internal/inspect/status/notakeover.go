package status

// A NoTakeover is the reason why a host begins no takeover. It is empty for a host that does.
type NoTakeover string

// The reasons. If several hold, a host gives the first.
const (
	// LostPrivileges means that the process has given up privileges that a takeover needs, as by setuid.
	LostPrivileges NoTakeover = "lost-privileges"
	// TurnedOff means that the configuration forbids takeovers.
	TurnedOff NoTakeover = "turned-off"
	// Unsupported means that the datapath, or each of the host's networks, makes takeovers impossible.
	Unsupported NoTakeover = "unsupported"
	// InDryRun means that all services of the command are in a dry run.
	InDryRun NoTakeover = "dry-run"
)

// EndsTakeovers reports whether the host also gives up the addresses that it has taken over. The other reasons can
// arise while a router runs, when clients may depend on those addresses.
func (n NoTakeover) EndsTakeovers() bool { return n == TurnedOff || n == Unsupported }

// Explain returns the reason in words that can follow "Takeovers are off on h1, since".
func (n NoTakeover) Explain() string {
	switch n {
	case LostPrivileges:
		return `the program there has given up its privileges; see "carom doctor"`
	case TurnedOff:
		return "the configuration turns them off"
	case Unsupported:
		return "the network or the datapath does not support them"
	case InDryRun:
		return `all services there are in a dry run (policy: stay). They begin when that ends, or with "takeover: yes"`
	}
	return string(n)
}
