package doctor

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/inspect/status"
)

// CompareSettings returns a finding for each setting that the hosts should have alike, and do not. A service's settings
// are compared among the hosts that have the service. described has the hosts' descriptions, by ID.
func CompareSettings(described map[string]Description) []Finding {
	var order []status.CommonSetting                             // with only their services and keys
	isRequired := make(map[status.CommonSetting]bool)            // by any host
	values := make(map[status.CommonSetting]map[string][]string) // by host; several services may have one port
	for _, host := range slices.Sorted(maps.Keys(described)) {
		for _, own := range described[host].Settings {
			s := status.CommonSetting{Service: own.Service, Key: own.Key}
			isRequired[s] = isRequired[s] || own.Required
			if values[s] == nil {
				order = append(order, s)
				values[s] = make(map[string][]string)
			}
			values[s][host] = append(values[s][host], own.Value)
		}
	}

	var f findings
	for _, s := range order {
		variants := listVariants(values[s])
		if len(variants) == 1 {
			continue
		}
		name := s.Key
		if s.Service != "" {
			name += " of service " + s.Service
		}
		level := "note"
		if isRequired[s] {
			level = "bad"
		}
		f.add("settings", "", level, fmt.Sprintf("%s is %s: give all hosts the same", name, strings.Join(variants, ", but ")))
	}
	if len(f.list) == 0 {
		f.add("settings", "", "ok", "")
	}
	return f.list
}

// listVariants takes each host's values of a setting, and returns phrases such as "80 on h1, h2".
func listVariants(values map[string][]string) (variants []string) {
	hosts := make(map[string][]string)
	for _, host := range slices.Sorted(maps.Keys(values)) {
		value := strings.Join(slices.Sorted(slices.Values(values[host])), " and ")
		hosts[value] = append(hosts[value], host)
	}
	for _, value := range slices.Sorted(maps.Keys(hosts)) {
		variants = append(variants, value+" on "+strings.Join(hosts[value], ", "))
	}
	return variants
}

// hasOtherPorts reports whether a peer expects a service's packets elsewhere than this host sends them. Its paths are
// then broken although the network is sound, and CompareSettings names the cause.
func (h *Host) hasOtherPorts(theirs *Description) bool {
	for _, own := range h.Settings.Common {
		differs := func(s status.CommonSetting) bool {
			return s.Service == own.Service && s.Key == own.Key && s.Value != own.Value
		}
		directsPackets := slices.Contains([]string{"protocol", "tunnel_port"}, own.Key)
		if directsPackets && slices.ContainsFunc(theirs.Settings, differs) {
			return true
		}
	}
	return false
}
