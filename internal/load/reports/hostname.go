package reports

import (
	"fmt"
	"os"
)

// IDOrHostname returns the ID that a configuration gives, or the hostname if that is empty.
func IDOrHostname(id string) (string, error) {
	if id != "" {
		return id, nil
	}
	name, err := os.Hostname()
	if err != nil {
		return "", fmt.Errorf("ID is empty and the host has no name, give one: %w", err)
	}
	return name, nil
}
