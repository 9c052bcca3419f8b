package steer

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTablesOfOtherProgramsAreNoHazard(t *testing.T) {
	file := []byte("flush ruleset\ntable inet wall {\n}\n# table inet firewalld {}\ntable inet " + tableName + " {\n}\n")
	for name, want := range map[string]bool{
		"filter":    true,
		"wall":      true,
		"firewalld": false,
		"netavark":  false,
		tableName:   false,
	} {
		require.Equal(t, want, isTableOfFirewallFile(name, file), name)
	}
}
