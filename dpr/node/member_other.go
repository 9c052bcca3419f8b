//go:build !linux

package node

// No router runs on these systems, so no member waits for one.

type (
	namespace      struct{}
	successorPlace struct{}
)

func currentNamespace() namespace         { return namespace{} }
func (namespace) do(f func() error) error { return f() }
func (namespace) close()                  {}
func (*successorPlace) claim()            {}
func (*successorPlace) release()          {}
func routerRuns() bool                    { return false }
func successorWaits() bool                { return false }
func portInUse(error) bool                { return false }
