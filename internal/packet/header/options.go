package header

import "github.com/carom-dpr/carom/internal/packet/checksum"

// Kinds of TCP options (RFC 9293, section 3.2), and their lengths.
const (
	tcpOptEnd           = 0
	tcpOptNop           = 1
	tcpOptMSS           = 2
	tcpOptMSSLen        = 4
	tcpOptTimestamps    = 8 // RFC 7323
	tcpOptTimestampsLen = 10
	tcpOptAuth          = 29 // TCP-AO, RFC 5925
)

// options yields the options that have a length, each with its offset in the header. It is safe for any bytes: a truncated
// or malformed option ends the sequence.
func (h TCP) options(yield func(offset int, option []byte) bool) {
	if len(h) < TCPLen || len(h) < h.HeaderLen() {
		return
	}
	end := h.HeaderLen()
	for i := TCPLen; i < end && h[i] != tcpOptEnd; {
		if h[i] == tcpOptNop {
			i++
			continue
		}
		if i+1 >= end || h[i+1] < 2 || i+int(h[i+1]) > end {
			return
		}
		next := i + int(h[i+1])
		if !yield(i, h[i:next]) {
			return
		}
		i = next
	}
}

// RemoveTimestamps overwrites the timestamps option of the SYN b that p describes with padding, so that its connection does
// not use the option. partial is as for ClampMSS. A SYN is left alone if an authentication header or TCP-AO covers its
// options. TCP-MD5 does not cover them.
//
// A timestamp of 0 would be no substitute. A socket in TIME-WAIT rejects it as old for half of all clients (PAWS), and
// RFC 7323 does not oblige a client to ignore its echo.
func (p *Packet) RemoveTimestamps(b []byte, partial bool) {
	h := TCP(b[p.L4:p.Len])
	var timestamps []byte
	for _, option := range h.options {
		switch {
		case option[0] == tcpOptAuth:
			return
		case option[0] == tcpOptTimestamps && len(option) == tcpOptTimestampsLen:
			timestamps = option
		}
	}
	if timestamps == nil || p.AH {
		return
	}
	all := h[TCPLen:h.HeaderLen()]
	before := checksum.Fold(checksum.Sum(all, 0))
	for i := range timestamps {
		timestamps[i] = tcpOptNop
	}
	if !partial {
		h.SetChecksum(checksum.Update16(h.Checksum(), before, checksum.Fold(checksum.Sum(all, 0))))
	}
}
