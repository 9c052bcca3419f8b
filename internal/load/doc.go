// Package load and those below it spread each host's load to its peers: they make, send, parse and keep load reports,
// by broadcast or gossip, and the notices between reports. Package loadinfo is their public face.
package load
