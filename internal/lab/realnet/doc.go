// Package realnet tests clusters of nodes on the real kernel, in network namespaces. It has only tests.
package realnet
