package hashing

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Hosts must agree on the choices of consistent policies, so the values never change.
func TestFirstNumberOfTheGenerator(t *testing.T) {
	require.Equal(t, uint64(0xe220a8397b1dcdaf), Mix(Gamma))
}
