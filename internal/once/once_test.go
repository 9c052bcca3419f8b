package once

import (
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestNew(t *testing.T) {
	var m Memory
	now := time.Unix(0, 0)
	news := 0
	for range 600 { // for ten minutes, every second
		now = now.Add(time.Second)
		if m.New("a", now) {
			news++
		}
	}
	require.Equal(t, 1, news)
	require.True(t, m.New("b", now))
	require.True(t, m.New("a", now.Add(quiet)))
	for i := range 10 * maxKinds {
		require.True(t, m.New(strconv.Itoa(i), now))
		require.LessOrEqual(t, len(m.last), maxKinds)
	}
}

func TestRemembersAsManyKindsAsFit(t *testing.T) {
	var m Memory
	for i := range 2 * maxKinds {
		require.Equal(t, i < maxKinds, m.New(strconv.Itoa(i%maxKinds), time.Time{}), i)
	}
}
