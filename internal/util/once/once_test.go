package once

import (
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestIsNew(t *testing.T) {
	var m Filter
	now := time.Unix(0, 0)
	news := 0
	for range 600 { // for ten minutes, every second
		now = now.Add(time.Second)
		if m.IsNew("a", now) {
			news++
		}
	}
	require.Equal(t, 1, news)
	require.True(t, m.IsNew("b", now))
	require.True(t, m.IsNew("a", now.Add(quietTime)))
	for i := range 10 * maxKinds {
		require.True(t, m.IsNew(strconv.Itoa(i), now))
		require.LessOrEqual(t, len(m.last), maxKinds)
	}
}

func TestRemembersAsManyKindsAsFit(t *testing.T) {
	var m Filter
	for i := range 2 * maxKinds {
		require.Equal(t, i < maxKinds, m.IsNew(strconv.Itoa(i%maxKinds), time.Time{}), i)
	}
}
