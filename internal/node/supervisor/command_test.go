package supervisor

import (
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/platform"
)

// In each case another process gets the router, and ends a minute later.
func TestAProgramSucceedsOnlyAProgram(t *testing.T) {
	start := func(m *fakeMachine) { m.hasOtherRouter.Store(true) }
	nothing := func(*fakeMachine) {}
	for name, tt := range map[string]struct {
		before, after func(*fakeMachine) // the node's start
	}{
		"it is running":     {start, nothing},
		"it is restarting":  {func(m *fakeMachine) { m.hadCommand = true }, func(m *fakeMachine) { synctest.Sleep(2 * time.Second); start(m) }},
		"a port is in use":  {func(m *fakeMachine) { m.fail(syscall.EADDRINUSE) }, start},
		"the router failed": {nothing, func(m *fakeMachine) { m.breakRouter(); start(m) }},
	} {
		for _, isCommand := range []bool{true, false} {
			m := new(fakeMachine)
			m.isCommands.Store(isCommand)
			tt.before(m)
			log := logtest.New(t, name)
			sp := newSpec()
			sp.Logger = log.Logger()
			withNode(t, m, sp, func(t *testing.T, s *Supervisor) {
				tt.after(m)
				require.ErrorIs(t, whyAloneAfter(s, time.Minute), platform.ErrRouterRunning, name)
				m.hasOtherRouter.Store(false)
				if !isCommand {
					require.NoError(t, whyAloneAfter(s, pollInterval), name)
					return
				}
				require.NoError(t, s.Reconfigure(unchanged))
				require.Equal(t, errCommandHasRouter, whyAloneAfter(s, time.Hour), name)
				require.Equal(t, errCommandHasRouter, s.WaitReady(t.Context()), name)
				require.Equal(t, 1, strings.Count(log.String(), "until it is restarted"), name)
			})
		}
	}
}

// The command of v0.1.0 reveals itself only when it has attached its datapath.
func TestTheCommandIsRecognisedLate(t *testing.T) {
	m := new(fakeMachine)
	m.hasOtherRouter.Store(true)
	withNode(t, m, newSpec(), func(t *testing.T, s *Supervisor) {
		synctest.Sleep(time.Second)
		m.isCommands.Store(true)
		require.Equal(t, errCommandHasRouter, whyAloneAfter(s, pollInterval))
	})
}

func TestAProgramStartsAfterTheCommandIsSwitchedOff(t *testing.T) {
	withNode(t, &fakeMachine{hadCommand: true}, newSpec(), func(t *testing.T, s *Supervisor) {
		require.Equal(t, errCommandMayReturn, whyAloneAfter(s, commandRestartTime-time.Millisecond))
		require.NoError(t, whyAloneAfter(s, time.Millisecond))
	})
}

func TestARequiredRouterLetsTheCommandRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &fakeMachine{hadCommand: true}
		time.AfterFunc(time.Second, func() { m.hasOtherRouter.Store(true) })
		sp := newSpec()
		sp.RequireRouter = true
		_, err := Start(m, sp, unchanged, status.Drains{})
		require.ErrorIs(t, err, platform.ErrRouterRunning)
	})
}
