// Package gvisornat compares the engine's translation with gVisor's NAT, by the rules of package rewrite. It has only tests.
package gvisornat
