package main

import "fmt"

// A word is a verdict or the state of a flow, as the engine names it.
type word struct{ name, meaning string }

var verdictWords = []word{
	{"stack", "this host keeps the packet, and its own network stack receives it"},
	{"peer", "the packet is redirected to the named host"},
	{"network", "a packet leaves for its destination: a server's reply, or the engine's own answer"},
	{"engine", "the engine holds the packet, and may send it later"},
	{"drop", "the packet is discarded"},
}

var stateWords = []word{
	{"embryonic", "the client has sent a SYN, and nothing after it"},
	{"unconfirmed", "the client has sent an ACK, but the serving host has not confirmed the connection"},
	{"established", "the client has sent an ACK, and there is no sign of an end"},
	{"local-pending", "this host serves the connection, and its kernel will take over"},
	{"closing", "the client has sent a FIN, or a reset that is not yet confirmed"},
	{"closed", "the connection has ended"},
	{"udp-new", "the client has sent one datagram"},
	{"udp", "the client has sent several datagrams"},
	{"udp-outgoing", "this host has sent the first datagram, so the answers stay here"},
	{"fragment", "the fragments of one datagram"},
	{"-", "the packet is a reply, or the engine tracks no flow for it"},
}

// explain prints the meanings of those words that were shown.
func (r *replay) explain(heading string, words []word) {
	text := ""
	for _, w := range words {
		if r.shown[w.name] {
			text += fmt.Sprintf("  %-13s %s\n", w.name, w.meaning)
		}
	}
	if text != "" {
		fmt.Fprintf(r.out, "\n%s:\n%s", heading, text)
	}
}
