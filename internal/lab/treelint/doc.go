// Package treelint holds the rules of this tree, as tests. They say what may be at its top level, which package may import
// which, and which may not read a clock. They also require that comments and documents name only what exists, and that
// the manual stays short. Each rule comes with its reason. There is nothing to import here.
package treelint
