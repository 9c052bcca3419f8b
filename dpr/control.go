package dpr

import "github.com/carom-dpr/carom/internal/tracking"

// A control is an engine with the methods that only the node and the datapaths need.
type control struct{ *Engine }

// settings are all that an engine was made with.
type settings struct {
	Config
	tracking.Options
}

func init() {
	tracking.Hooks.New = func(cfg any, opts tracking.Options) (any, error) { return newEngine(settings{cfg.(Config), opts}) }
	tracking.Hooks.Of = func(engine any) tracking.Control { return control{engine.(*Engine)} }
}
