package ratelimit

import (
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestIsNew(t *testing.T) {
	var m RepeatFilter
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
}

func TestAFloodOfKindsIsBounded(t *testing.T) {
	var m RepeatFilter
	now := time.Unix(0, 0)
	for minute := range 3 {
		news := 0
		for i := range 10 * maxKinds {
			if m.IsNew(fmt.Sprint(minute, i), now) {
				news++
			}
		}
		require.Equal(t, maxKinds, news)
		require.Len(t, m.last, maxKinds)
		now = now.Add(quietTime)
	}
}

func TestRemembersAsManyKindsAsFit(t *testing.T) {
	var m RepeatFilter
	for i := range 2 * maxKinds {
		require.Equal(t, i < maxKinds, m.IsNew(strconv.Itoa(i%maxKinds), time.Time{}), i)
	}
}
