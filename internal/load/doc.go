// Package load and those below it tell each host how loaded its peers are: they make, send, parse and keep load
// reports. Reports travel by broadcast or gossip, and short notices keep their counts fresh. Package loadinfo is the
// public face of this folder.
package load
