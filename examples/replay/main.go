// Command replay runs a packet capture through an engine, and prints for each packet what carom
// would do with it, and why: the verdict, the reason for a drop, the state of the flow, and
// which fields were rewritten.
//
// This program is a demonstration of package dpr. It imports internal packages, so a copy does not build in another
// module.
//
//	replay -service web=tcp:80@198.51.100.1 -peer h2 -policy "send-to h2" web.pcap
//
// Without arguments it makes a small capture, and replays that.
//
// It reads what tcpdump and Wireshark write: pcap and pcapng files, also compressed with gzip, of Ethernet (also with
// VLAN tags), of "tcpdump -i any", of raw IP, loopback or PPP. The file "-" is the standard input. Packets that the
// snapshot length has cut off are filled up with zeros, and checksums that were left to a network card are completed.
// A long TCP packet counts as several segments. The totals at the end say which frames were skipped, and why.
//
// The engine treats packets as coming from the network.
// Its clock follows the timestamps of the capture, so that idle flows expire at the right time.
//
// A line has the packet's number, the time since the first packet in seconds, the verdict, the
// flow's state, the packet, and after a bar the changes to it. Packets without a number left
// later than they arrived, such as held fragments. A line of dashes shows what happened between
// packets. At the end the verdicts and states are explained.
//
// Exit status: 0 if the whole capture was read, 1 if not, 2 for invalid arguments.
package main

import (
	"bufio"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"

	"github.com/carom-dpr/carom/internal/input/quote"
)

func main() { os.Exit(run(os.Args[1:], os.Stdout, os.Stderr)) }

func run(args []string, stdout, stderr io.Writer) int {
	stderr = quote.Writer(stderr)
	if len(args) == 0 {
		return runSample(stdout, stderr)
	}
	o, err := parseOptions(args, stderr)
	if errors.Is(err, flag.ErrHelp) {
		return 0
	}
	if err != nil {
		fmt.Fprintln(stderr, "replay:", err)
		return 2
	}
	out := bufio.NewWriter(stdout)
	err = errors.Join(replayFile(o, out), out.Flush())
	if err != nil {
		fmt.Fprintln(stderr, "replay:", err)
		return 1
	}
	return 0
}

// replayFile opens the capture and replays it.
func replayFile(o *options, out io.Writer) (err error) {
	in := os.Stdin
	if o.file != "-" {
		if in, err = os.Open(o.file); err != nil {
			return err
		}
		defer in.Close()
	}
	capture, err := openCapture(in)
	if err != nil {
		return fmt.Errorf("%s: %w", o.file, err)
	}
	r, err := newReplay(o, out)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.engine.Close()) }()
	err = r.run(capture)
	r.finish(capture)
	if err == nil && capture.frames > 0 && capture.skipped[unknownLink] == capture.frames {
		err = errors.New(unknownLink)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", o.file, err)
	}
	return nil
}
