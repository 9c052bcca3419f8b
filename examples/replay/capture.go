package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/google/gopacket"
	"github.com/google/gopacket/layers"
	"github.com/google/gopacket/pcapgo"
)

// A capture is a file with frames.
type capture interface {
	ReadPacketData() (frame []byte, info gopacket.CaptureInfo, err error)
	LinkType() layers.LinkType
}

// pcapngMagic begins a pcapng file: the type of its section header block.
const pcapngMagic = "\x0a\x0d\x0d\x0a"

func openCapture(r io.Reader) (capture, error) {
	in := bufio.NewReader(r)
	magic, err := in.Peek(len(pcapngMagic))
	if err != nil {
		return nil, errors.New("too short for a capture")
	}
	if string(magic) == pcapngMagic {
		return pcapgo.NewNgReader(in, pcapgo.DefaultNgReaderOptions)
	}
	return pcapgo.NewReader(in)
}

// nextPacket returns the next IP packet and its time. It skips frames of other protocols, but counts them,
// so that the numbers match those of other tools. At the end it returns io.EOF.
func nextPacket(c capture, frames *int) (pkt []byte, at time.Time, err error) {
	for {
		frame, info, err := c.ReadPacketData()
		if err != nil {
			return nil, at, err
		}
		*frames++
		pkt, err := stripLinkHeader(frame, c.LinkType())
		if err != nil {
			return nil, at, err
		}
		if pkt != nil {
			return pkt, info.Timestamp, nil
		}
	}
}

// stripLinkHeader removes the link header of a frame. It returns nil if the frame has no IP packet.
func stripLinkHeader(frame []byte, link layers.LinkType) ([]byte, error) {
	switch link {
	case layers.LinkTypeRaw, layers.LinkTypeIPv4, layers.LinkTypeIPv6:
		return frame, nil
	case layers.LinkTypeEthernet, layers.LinkTypeNull, layers.LinkTypeLoop, layers.LinkTypePPP, layers.LinkTypeLinuxSLL:
	default:
		return nil, fmt.Errorf("link type %v: only Ethernet, raw IP, loopback, PPP and Linux cooked captures are supported", link)
	}
	for _, layer := range gopacket.NewPacket(frame, link, gopacket.NoCopy).Layers() {
		next, ok := layer.(gopacket.DecodingLayer)
		isIP := ok && layers.LayerClassIPNetwork.Contains(next.NextLayerType())
		if isIP || layer.LayerType() == layers.LayerTypePPP {
			return layer.LayerPayload(), nil
		}
	}
	return nil, nil
}
