// Package node and those below it are the inside of a Node, whose API is in dpr/node. The supervisor runs one router
// after the other. Each router follows a specification, and has a control plane, whose wiring configures the data plane.
package node
