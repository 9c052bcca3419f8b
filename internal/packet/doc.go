// Package packet and those below it read and write the bytes of packets: headers, checksums and addresses. They keep no
// state, and do no I/O.
package packet
