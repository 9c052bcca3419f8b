package controlplane

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect/status"
)

func TestRefusalsAreForgottenAfterAnHourWithoutAny(t *testing.T) {
	at := func(minute int) time.Time { return time.Unix(int64(minute)*60, 0) }
	var record limitRecord
	record.noteRefusals(3, at(0))
	record.noteRefusals(5, at(50))
	record.noteRefusals(5, at(109))
	require.Equal(t, status.Refusals{Clients: 5, First: at(0), Last: at(50)}, record.Refusals)
	record.noteRefusals(5, at(111))
	require.Zero(t, record.Refusals)
	record.noteRefusals(6, at(120))
	require.Equal(t, status.Refusals{Clients: 1, First: at(120), Last: at(120)}, record.Refusals)
}
