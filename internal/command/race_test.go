//go:build race

package command

// The race detector multiplies memory and time, so measurements with it mean nothing.
const raceDetector = true
