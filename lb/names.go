package lb

import (
	"fmt"
	"strings"
)

// String returns "serve", "redirect" or "refuse".
func (a Action) String() string {
	switch a {
	case Serve:
		return "serve"
	case Redirect:
		return "redirect"
	case Refuse:
		return "refuse"
	}
	return fmt.Sprintf("action %d", uint8(a))
}

var flagNames = map[Flags]string{Local: "local", Draining: "draining", Stale: "stale", Unhealthy: "unhealthy"}

// String returns the names of the flags, such as "local|draining", or "none".
func (f Flags) String() string {
	if f == 0 {
		return "none"
	}
	var names []string
	for flag := Flags(1); flag != 0; flag <<= 1 {
		if f&flag == 0 {
			continue
		}
		name, isKnown := flagNames[flag]
		if !isKnown {
			name = fmt.Sprintf("%#x", uint8(flag))
		}
		names = append(names, name)
	}
	return strings.Join(names, "|")
}
