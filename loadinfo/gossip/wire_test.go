package gossip

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"os"
	"testing"
	"testing/iotest"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/loadinfo"
)

func TestLastMessageEndsWithItsList(t *testing.T) {
	for list, want := range map[string]string{"\x00\x00": "", "\x00\x02ab": "ab"} {
		msg, rest, ok := nextMessage([]byte(list))
		require.True(t, ok)
		require.Equal(t, want, string(msg))
		require.Empty(t, rest)
	}
}

func TestStateThatEndsWithinALengthIsTruncated(t *testing.T) {
	g := new(Gossip)
	(&delegate{g}).MergeRemoteState([]byte{0}, false)
	require.Equal(t, loadinfo.Stats{Received: 1, Truncated: 1}, g.Stats())
}

func TestMemberNamesNeedAnID(t *testing.T) {
	for name, want := range map[string]bool{"a@1f": true, "@1f": false, "1f": false} {
		_, _, ok := parseMemberName(name)
		require.Equal(t, want, ok, name)
	}
}

func TestAgesOutOfRange(t *testing.T) {
	const oldest = uint64(tooOld / time.Millisecond)
	for msg, valid := range map[string]bool{
		"":     false,
		"\x80": false,
		string(binary.AppendUvarint(nil, oldest)):   true,
		string(binary.AppendUvarint(nil, oldest+1)): false,
	} {
		_, _, err := parseAge([]byte(msg), time.Time{})
		require.Equal(t, valid, err == nil, "%q", msg)
	}
}

func TestAncientReportsAreSentWithAValidAge(t *testing.T) {
	_, _, err := parseAge(new(entry).encode(time.Now(), nil), time.Now())
	require.NoError(t, err)
}

// Each value has one of the formats in MessagePack's specification.
func TestValuesEndWhereTheirFormatSays(t *testing.T) {
	for head, rest := range map[string]int{
		"\x7f": 0, "\x8f": 30, "\x9f": 15, "\xbf": 31, "\xc0": 0, "\xc2": 0, "\xc3": 0, "\xff": 0,
		"\xc4\x03": 3, "\xc5\x00\x03": 3, "\xc6\x00\x00\x00\x03": 3, // bin
		"\xc7\x03": 4, "\xc8\x00\x03": 4, "\xc9\x00\x00\x00\x03": 4, // ext
		"\xca": 4, "\xcb": 8, // float
		"\xcc": 1, "\xcd": 2, "\xce": 4, "\xcf": 8, // uint
		"\xd0": 1, "\xd1": 2, "\xd2": 4, "\xd3": 8, // int
		"\xd4": 2, "\xd5": 3, "\xd6": 5, "\xd7": 9, "\xd8": 17, // fixext
		"\xd9\x03": 3, "\xda\x00\x03": 3, "\xdb\x00\x00\x00\x03": 3, // str
		"\xdc\x00\x03": 3, "\xdd\x00\x00\x00\x03": 3, // array
		"\xde\x00\x03": 6, "\xdf\x00\x00\x00\x03": 6, // map
	} {
		value := append([]byte(head), make([]byte, rest)...)
		require.True(t, bounded(value), "%x", head)
		require.Equal(t, rest == 0, bounded(value[:len(value)-1]), "%x, cut", head)
		m := newIntake(bytes.NewReader(append(value, 0)), 0)
		require.NoError(t, m.value(), "%x", head)
		require.Equal(t, value, m.taken)
	}
}

func TestBoundedEntersArraysButNotStrings(t *testing.T) {
	const longString = 0xbf // of 31 bytes
	require.False(t, bounded([]byte{0x91, longString}))
	require.True(t, bounded([]byte{0xa1, longString}))
}

func TestAdmit(t *testing.T) {
	plain := &transport{ring: new(memberlist.Keyring)}
	keyed := &transport{ring: new(memberlist.Keyring)}
	require.NoError(t, keyed.ring.AddKey(make([]byte, 32)))
	for name, tt := range map[string]struct {
		to   *transport
		b    []byte
		want error
	}{
		"sealed":                 {plain, seal([]byte{pingMsg, 0x80}), nil},
		"compressed, labelled":   {plain, seal([]byte{labelMsg, 1, 'x', compressMsg}), loadinfo.ErrMalformed},
		"compressed last part":   {plain, seal([]byte{compoundMsg, 2, 0, 1, 0, 1, userMsg, compressMsg}), loadinfo.ErrMalformed},
		"a labelled report":      {plain, seal([]byte{labelMsg, 1, 'x', userMsg, 0xdb}), nil},
		"an empty part":          {plain, seal([]byte{compoundMsg, 1, 0, 0}), nil},
		"no parts":               {plain, seal([]byte{compoundMsg}), nil},
		"compressed after empty": {plain, seal([]byte{compoundMsg, 3, 0, 0, 0, 0, 0, 1, compressMsg}), loadinfo.ErrMalformed},
		"no CRC":                 {plain, []byte{pingMsg, 1, 2, 3, 4, 5}, loadinfo.ErrMalformed},
		"only a CRC":             {plain, seal(nil), loadinfo.ErrMalformed},
		"only an empty label":    {keyed, []byte{labelMsg, 0}, loadinfo.ErrTruncated},
		"encrypted":              {keyed, []byte{gcm, 7}, nil},
		"with padding":           {keyed, []byte{0, 7}, loadinfo.ErrKey},
	} {
		require.Equal(t, tt.want, tt.to.admit(tt.b), name)
	}
}

func TestIntakeHasOneLimitForAllParts(t *testing.T) {
	for n, want := range map[uint16]error{perStream - 4: nil, perStream - 3: errTooLong} {
		array := binary.BigEndian.AppendUint16([]byte{pingMsg, 0xdc}, n)
		if want == nil { // otherwise it is refused before its elements come
			array = append(array, make([]byte, n)...)
		}
		require.Equal(t, want, newIntake(bytes.NewReader(array), 0).message(false), n)
	}
}

func TestIntakeSaysWhatWentWrong(t *testing.T) {
	for _, b := range [][]byte{nil, {encryptMsg}, {encryptMsg, 0, 0}} {
		require.Equal(t, loadinfo.ErrTruncated, newIntake(bytes.NewReader(b), 1).message(true))
	}
	require.ErrorIs(t, newIntake(iotest.ErrReader(os.ErrDeadlineExceeded), 1).message(true), os.ErrDeadlineExceeded)
	negative := exchange(t, header{UserStateLen: -1}, 0, nil)
	require.Equal(t, loadinfo.ErrMalformed, newIntake(bytes.NewReader(negative), 1).message(false), "no advice to raise MaxHosts")
}

func TestStreamCarriesOneMessageAndPaysForIt(t *testing.T) {
	here, there := net.Pipe()
	defer there.Close()
	tr := &transport{ring: new(memberlist.Keyring), budget: &budget{perSecond: 100}}
	ping, sent := []byte{pingMsg, 0x80}, make(chan error, 1)
	go func() {
		defer here.Close()
		_, err := (&stream{Conn: here, t: tr}).Write(ping)
		sent <- err
	}()
	got, err := io.ReadAll(iotest.OneByteReader(&stream{Conn: there, t: tr}))
	require.NoError(t, err)
	require.Equal(t, ping, got)
	require.NoError(t, <-sent)
	require.EqualValues(t, 100-len(ping), tr.budget.left)
}
