package hostnet

import (
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCountersRunOut(t *testing.T) {
	m := &counterMemory{numbers: map[hostService]uint32{}, names: make([]hostService, 1)}
	for i := 1; i < maxCounters; i++ {
		require.Equal(t, uint32(i), m.number(strconv.Itoa(i), "web"))
	}
	require.Zero(t, m.number("1", "game"), "further pairs share a counter")
	require.EqualValues(t, 7, m.number("7", "web"))
	require.Equal(t, []string{"", "web", ""}, []string{m.service(0), m.service(maxCounters - 1), m.service(maxCounters)})
}
