package clsact

import (
	"encoding/binary"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// DirectAction is the option of a filter whose program returns a verdict, and not a class.
var DirectAction = nlconn.Uint32(nl.TCA_BPF_FLAGS, nl.TCA_BPF_FLAG_ACT_DIRECT)

// Loaded returns the option that gives a filter a program which bpf(2) has loaded.
func Loaded(fd int) []byte { return nlconn.Uint32(nl.TCA_BPF_FD, uint32(fd)) }

// Mirred returns the action that mirrors or redirects a packet to an interface. The original gets the verdict.
func Mirred(how netlink.MirredAct, ifindex int, verdict netlink.TcAct) nl.TcMirred {
	return nl.TcMirred{TcGen: nl.TcGen{Action: int32(verdict)}, Eaction: int32(how), Ifindex: uint32(ifindex)}
}

// Actions returns the option that gives a filter its actions.
func Actions(actions ...nl.TcMirred) []byte {
	var list [][]byte
	for i, action := range actions {
		options := nlconn.Nested(nl.TCA_ACT_OPTIONS, nlconn.Attr(nl.TCA_MIRRED_PARMS, action.Serialize()))
		list = append(list, nlconn.Nested(uint16(i+1), nlconn.String(nl.TCA_ACT_KIND, "mirred"), options))
	}
	return nlconn.Nested(nl.TCA_BPF_ACT, list...)
}

// A Program is classic BPF.
type Program []unix.SockFilter

// Where classic BPF finds what it knows about a packet, and the IP header.
const (
	AtProtocol   = 0xfffff000 // SKF_AD_OFF
	AtPacketType = AtProtocol + 4
	AtMark       = AtProtocol + 20
	AtHasVLAN    = AtProtocol + 48
	AtIPHeader   = 0xfff00000 // SKF_NET_OFF
)

// Statement is one instruction.
func Statement(code uint16, k uint32) Program { return Program{{Code: code, K: k}} }

// Load loads a value of a size, such as BPF_W.
func Load(size uint16, at uint32) Program { return Statement(unix.BPF_LD|unix.BPF_ABS|size, at) }

// KeepBits masks the loaded value.
func KeepBits(mask uint32) Program { return Statement(unix.BPF_ALU|unix.BPF_AND, mask) }

// Skip jumps over some instructions.
func Skip(n int) Program { return Statement(unix.BPF_JMP|unix.BPF_JA, uint32(n)) }

// Return ends the program.
func Return(result uint32) Program { return Statement(unix.BPF_RET, result) }

// OnlyIf runs the body if a comparison of the loaded value with k has the wanted result.
func OnlyIf(comparison uint16, k uint32, wanted bool, body ...Program) Program {
	test := unix.SockFilter{Code: unix.BPF_JMP | comparison, K: k, Jf: 1}
	if wanted {
		test.Jt, test.Jf = 1, 0
	}
	rest := slices.Concat(body...)
	return slices.Concat(Program{test}, Skip(len(rest)), rest)
}

// IfEqual runs the body if the loaded value is k.
func IfEqual(k uint32, body ...Program) Program { return OnlyIf(unix.BPF_JEQ, k, true, body...) }

// Option returns the option that gives a filter the program.
func (p Program) Option() []byte {
	code, _ := binary.Append(nil, native, p) // It fails only for types without a fixed size.
	length := nlconn.Attr(nl.TCA_BPF_OPS_LEN, native.AppendUint16(nil, uint16(len(p))))
	return append(length, nlconn.Attr(nl.TCA_BPF_OPS, code)...)
}
