package main

import (
	"encoding/binary"
	"net"
)

// A udpMessage is a datagram of a UDP session. A reply repeats the request's session and number.
type udpMessage struct {
	Session uint64
	Number  uint32
	Kind    byte
	Server  byte // in a reply, the server's name
}

// The kinds of a udpMessage.
const (
	udpOpen     = 'o' // begins a session
	udpContinue = 'c' // needs a server that knows the session
	udpAccepted = 'a'
	udpRefused  = 'r'
)

func (m udpMessage) encode() []byte {
	b, _ := binary.Append(nil, binary.BigEndian, m) // it fails only for types without a fixed size
	return b
}

func parseUDPMessage(b []byte) (m udpMessage, ok bool) {
	n, err := binary.Decode(b, binary.BigEndian, &m)
	return m, err == nil && n == len(b)
}

// A udpServer keeps sessions as a TURN or DTLS server does: in its memory, and by the client's address and port.
type udpServer struct {
	name     byte
	sessions map[string]uint64
}

func newUDPServer(name byte) *udpServer {
	return &udpServer{name: name, sessions: map[string]uint64{}}
}

// serve returns the reply to a datagram. That is empty unless the datagram is a request.
func (s *udpServer) serve(datagram []byte, client net.Addr) []byte {
	request, ok := parseUDPMessage(datagram)
	if !ok {
		return nil
	}
	return s.replyTo(request, client.String()).encode()
}

func (s *udpServer) replyTo(request udpMessage, client string) udpMessage {
	if request.Kind == udpOpen {
		s.sessions[client] = request.Session
	}
	reply := request
	reply.Server = s.name
	reply.Kind = udpRefused
	if s.sessions[client] == request.Session {
		reply.Kind = udpAccepted
	}
	return reply
}
