package supervisor

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A program succeeds an earlier program, but never the carom command. The command balances other servers, too, and could
// not start again while the program had the router. So a node that has seen the command's router serves alone for good.

// commandRestartTime is how long a new node leaves the router to a command that may be restarting. systemd restarts a
// crashed one after 1 s. The time is shorter than the 6 s for which new clients wait for a stopped command.
//
// Limit: a node waits only if it finds the command's state in the kernel. There is none at a boot or after some stops,
// and a node with NoPin finds none. So a program's unit must still be ordered after that of the command.
const commandRestartTime = 4 * time.Second

var (
	errCommandHasRouter = fmt.Errorf("node: %w, or has been: it is the carom command's, which no program takes over: "+
		"list this program's services in the command's file, or switch the command off and restart this program", platform.ErrRouterRunning)
	errCommandMayReturn = errors.New("node: the last router on this host may have been that of the carom command, which may be restarting")
)

func (s *Supervisor) isCommandRunning() bool {
	finder, canFind := s.machine.(platform.CommandFinder)
	return canFind && finder.IsCommandRunning()
}

func (s *Supervisor) mayCommandReturn() bool {
	finder, canFind := s.machine.(platform.CommandFinder)
	return canFind && finder.MayCommandReturn(s.spec.Load())
}

// awaitCommand waits until some router runs, or ctx is done, for commandRestartTime at most.
func (s *Supervisor) awaitCommand(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, commandRestartTime)
	defer cancel()
	for !s.machine.IsRouterRunning() && cadence.Sleep(ctx, pollInterval) {
	}
}
