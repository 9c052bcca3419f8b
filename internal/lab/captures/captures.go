// Package captures gives tests the packet captures in the folder that CAROM_CAPTURES names. They are other projects'
// data, and not part of this tree.
package captures

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/gopacket"
	"github.com/google/gopacket/layers"
	"github.com/google/gopacket/pcapgo"
	"github.com/stretchr/testify/require"
)

// A File is one capture.
type File struct {
	// Name is the file's, without folder and extension.
	Name string
	// Packets are the IP packets as they were recorded: without the link's header, but with its padding.
	Packets [][]byte
	// Times says when each of them came.
	Times []time.Time
}

// Require is Load, but skips the test if CAROM_CAPTURES is not set.
func Require(t testing.TB) []File {
	t.Helper()
	files := Load(t)
	if files == nil {
		t.Skip("CAROM_CAPTURES is not set")
	}
	return files
}

// Load reads all captures. It returns nil if CAROM_CAPTURES is not set, and fails the test if one cannot be read.
func Load(t testing.TB) (files []File) {
	t.Helper()
	dir := os.Getenv("CAROM_CAPTURES")
	if dir == "" {
		return nil
	}
	paths, err := filepath.Glob(filepath.Join(dir, "*.pcap"))
	require.NoError(t, err)
	require.NotEmpty(t, paths, "CAROM_CAPTURES names a folder without captures")
	for _, path := range paths {
		files = append(files, readFile(t, path))
	}
	return files
}

func readFile(t testing.TB, path string) File {
	in, err := os.Open(path)
	require.NoError(t, err)
	defer in.Close()
	r, err := pcapgo.NewReader(in)
	require.NoError(t, err, path)
	f := File{Name: strings.TrimSuffix(filepath.Base(path), ".pcap")}
	for {
		frame, info, err := r.ReadPacketData()
		if err == io.EOF {
			return f
		}
		require.NoError(t, err, path)
		if pkt := stripLink(frame, r.LinkType()); pkt != nil {
			f.Packets, f.Times = append(f.Packets, pkt), append(f.Times, info.Timestamp)
		}
	}
}

// stripLink returns the IP packet in a frame, nil if there is none.
func stripLink(frame []byte, link layers.LinkType) []byte {
	if link == layers.LinkTypeRaw || link == layers.LinkTypeIPv4 {
		return frame
	}
	for _, layer := range gopacket.NewPacket(frame, link, gopacket.NoCopy).Layers() {
		next, ok := layer.(gopacket.DecodingLayer)
		isIP := ok && layers.LayerClassIPNetwork.Contains(next.NextLayerType())
		if isIP || layer.LayerType() == layers.LayerTypePPP {
			return layer.LayerPayload()
		}
	}
	return nil
}
