package nlconn

import (
	"encoding/binary"
	"iter"
	"slices"

	"golang.org/x/sys/unix"
)

var native = binary.NativeEndian

// A Message is a request, a response or an event. A request needs neither Seq nor Sender.
type Message struct {
	Kind, Flags uint16
	Seq, Sender uint32
	Body        []byte
}

// Err returns the error that a response reports, as a bare unix.Errno, or nil. EINTR means that the things in a dump
// have changed meanwhile, so that some may be missing.
func (m Message) Err() error {
	const errnoLen = 4
	switch {
	case m.Flags&unix.NLM_F_DUMP_INTR != 0:
		return unix.EINTR
	case !m.IsEnd():
		return nil
	case len(m.Body) < errnoLen:
		return unix.EBADMSG
	case native.Uint32(m.Body) == 0:
		return nil
	}
	return unix.Errno(-native.Uint32(m.Body))
}

func (m Message) isDump() bool { return m.Flags&unix.NLM_F_DUMP == unix.NLM_F_DUMP }

// IsEnd reports whether the message is an error, an acknowledgement or the end of a dump.
func (m Message) IsEnd() bool { return m.Kind == unix.NLMSG_ERROR || m.Kind == unix.NLMSG_DONE }

// align rounds a length up to netlink's boundary of four bytes.
func align(n int) int { return (n + 3) &^ 3 }

// AppendAttr appends an attribute to b, whose length is a multiple of four.
func AppendAttr(b []byte, kind uint16, value []byte) []byte {
	var padding [3]byte
	n := unix.NLA_HDRLEN + len(value)
	b = slices.Grow(b, align(n))
	b = native.AppendUint16(b, uint16(n))
	b = native.AppendUint16(b, kind)
	b = append(b, value...)
	return append(b, padding[:align(n)-n]...)
}

// Attr encodes an attribute whose value consists of the parts.
func Attr(kind uint16, parts ...[]byte) []byte { return AppendAttr(nil, kind, slices.Concat(parts...)) }

// String encodes an attribute with a text.
func String(kind uint16, s string) []byte { return Attr(kind, []byte(s), []byte{0}) }

// Uint32 encodes an attribute with a number in the host's byte order.
func Uint32(kind uint16, n uint32) []byte { return Attr(kind, native.AppendUint32(nil, n)) }

// Nested encodes an attribute that holds others.
func Nested(kind uint16, parts ...[]byte) []byte { return Attr(kind|unix.NLA_F_NESTED, parts...) }

// Attrs decodes a list of attributes, up to the first malformed one.
func Attrs(b []byte) iter.Seq2[uint16, []byte] {
	return func(yield func(uint16, []byte) bool) {
		for len(b) >= unix.NLA_HDRLEN {
			n := int(native.Uint16(b))
			if n < unix.NLA_HDRLEN || n > len(b) {
				return
			}
			kind := native.Uint16(b[2:]) &^ unix.NLA_F_NESTED
			if !yield(kind, b[unix.NLA_HDRLEN:n]) {
				return
			}
			b = b[min(len(b), align(n)):]
		}
	}
}

// Find returns the attribute at the end of a path of nested ones, or nil.
func Find(b []byte, path ...uint16) []byte {
	if len(path) == 0 {
		return b
	}
	for kind, data := range Attrs(b) {
		if kind == path[0] {
			return Find(data, path[1:]...)
		}
	}
	return nil
}

// Messages decodes a datagram. A malformed message ends it with EBADMSG.
func Messages(b []byte) iter.Seq2[Message, error] {
	return func(yield func(Message, error) bool) {
		for len(b) >= unix.NLMSG_HDRLEN {
			n := int(native.Uint32(b))
			if n < unix.NLMSG_HDRLEN || n > len(b) {
				break
			}
			m := Message{
				Kind:   native.Uint16(b[4:]),
				Flags:  native.Uint16(b[6:]),
				Seq:    native.Uint32(b[8:]),
				Sender: native.Uint32(b[12:]),
				Body:   b[unix.NLMSG_HDRLEN:n],
			}
			if !yield(m, nil) {
				return
			}
			b = b[min(len(b), align(n)):]
		}
		if len(b) > 0 {
			yield(Message{}, unix.EBADMSG)
		}
	}
}
