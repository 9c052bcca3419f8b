package command

import (
	"context"
	"errors"
	"net/netip"
	"net/url"
	"strconv"
	"strings"

	"github.com/carom-dpr/carom/loadinfo/health"
)

var errCheck = errors.New("give tcp, http with a path and perhaps a status, such as http /healthz 204, or the absolute path of a program")

// parseCheck parses the health check of a service.
func parseCheck(text string) (func(netip.AddrPort) health.Check, error) {
	words := strings.Fields(text)
	switch {
	case text == "tcp":
		return func(at netip.AddrPort) health.Check { return health.TCP(at.String()) }, nil
	case len(words) > 1 && words[0] == "http":
		return parseHTTPCheck(words[1], words[2:])
	case !strings.HasPrefix(text, "/"):
		return nil, errCheck
	}
	return func(at netip.AddrPort) health.Check {
		return func(ctx context.Context) error { return runProgram(ctx, text, at.String()) }
	}, isProgram(text)
}

func parseHTTPCheck(path string, status []string) (func(netip.AddrPort) health.Check, error) {
	var statuses []int
	for _, word := range status {
		n, err := strconv.Atoi(word)
		if err != nil || n < 100 || n > 599 {
			return nil, errCheck
		}
		statuses = append(statuses, n)
	}
	if _, err := url.ParseRequestURI(path); err != nil || !strings.HasPrefix(path, "/") {
		return nil, errCheck
	}
	return func(at netip.AddrPort) health.Check { return health.HTTP("http://"+at.String()+path, statuses...) }, nil
}
