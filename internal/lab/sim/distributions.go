package sim

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sort"
	"strconv"
	"strings"
)

// parseSpec parses a name with parameters, such as "pareto:alpha=1.5". known maps each name to its parameters
// and their defaults.
func parseSpec(field, text string, known map[string]map[string]float64) (name string, params map[string]float64, err error) {
	name, list, _ := strings.Cut(text, ":")
	params, ok := known[name]
	if !ok {
		return "", nil, fmt.Errorf("%s: there is no %q: use %s", field, name, strings.Join(names(known), ", "))
	}
	for pair := range strings.SplitSeq(list, ",") {
		if pair == "" {
			continue
		}
		key, value, _ := strings.Cut(pair, "=")
		x, err := strconv.ParseFloat(value, 64)
		if _, takes := params[key]; !takes || err != nil {
			return "", nil, fmt.Errorf("%s: %s does not take %q: use %s=NUMBER",
				field, name, pair, strings.Join(names(params), "=NUMBER, "))
		}
		params[key] = x
	}
	return name, params, nil
}

func names[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

// A service draws service times with mean 1.
type service func(r *rand.Rand) float64

func parseService(text string) (service, error) {
	name, params, err := parseSpec("service", text, map[string]map[string]float64{
		"exp": {}, "fixed": {}, "uniform": {}, "pareto": {"alpha": 1.5}, "bimodal": {"share": 0.1, "ratio": 10},
	})
	switch name {
	case "exp":
		return (*rand.Rand).ExpFloat64, nil
	case "fixed":
		return func(*rand.Rand) float64 { return 1 }, nil
	case "uniform":
		return func(r *rand.Rand) float64 { return 0.5 + r.Float64() }, nil
	case "pareto":
		return pareto(params["alpha"])
	case "bimodal":
		return bimodal(params["share"], params["ratio"])
	}
	return nil, err
}

func pareto(alpha float64) (service, error) {
	if !(alpha > 1 && alpha <= 1e6) {
		return nil, fmt.Errorf("service: pareto: alpha %g is not above 1, as a mean requires, and at most 1e6", alpha)
	}
	least := (alpha - 1) / alpha
	return func(r *rand.Rand) float64 { return least * math.Exp(r.ExpFloat64()/alpha) }, nil
}

func bimodal(share, ratio float64) (service, error) {
	if !(share >= 0 && share <= 1 && ratio > 0 && ratio <= 1e6) {
		return nil, fmt.Errorf("service: bimodal: share %g is not from 0 to 1, or ratio %g not above 0 and at most 1e6", share, ratio)
	}
	short := 1 / (1 - share + share*ratio)
	return func(r *rand.Rand) float64 {
		if r.Float64() < share {
			return short * ratio
		}
		return short
	}, nil
}

// An entry draws the host that a client dials.
type entry func(r *rand.Rand) int

func parseEntry(text string, hosts int) (entry, error) {
	name, params, err := parseSpec("entry", text, map[string]map[string]float64{
		"uniform": {}, "zipf": {"s": 1}, "one": {}, "resolvers": {"n": 20, "s": 1},
	})
	switch name {
	case "uniform":
		return func(r *rand.Rand) int { return r.IntN(hosts) }, nil
	case "zipf", "resolvers":
		if x := params["s"]; !(x >= 0 && x <= 100) {
			return nil, fmt.Errorf("entry: %s: s %g is not from 0 to 100", name, x)
		}
		n, given := params["n"]
		if !given {
			return zipf(params["s"], hosts), nil
		}
		if !(n >= 1 && n <= 1e6) {
			return nil, fmt.Errorf("entry: resolvers: n %g is not from 1 to 1e6", n)
		}
		cache := zipf(params["s"], int(n))
		return func(r *rand.Rand) int { return cache(r) % hosts }, nil
	case "one":
		return func(*rand.Rand) int { return 0 }, nil
	}
	return nil, err
}

func zipf(s float64, hosts int) entry {
	upTo, sum := make([]float64, hosts), 0.0
	for i := range upTo {
		sum += math.Pow(float64(i+1), -s)
		upTo[i] = sum
	}
	return func(r *rand.Rand) int {
		x := r.Float64() * sum
		return min(sort.SearchFloat64s(upTo, x), hosts-1)
	}
}
