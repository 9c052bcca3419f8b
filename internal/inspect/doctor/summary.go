package doctor

import (
	"fmt"
	"slices"
	"strings"
)

// maxNamed is how many hosts or pairs of hosts a line names.
const maxNamed = 6

// A problem is a group of findings that say the same, each about its own hosts.
type problem struct {
	first  Finding
	words  []string // of the first one's text
	others []string // the hosts or pairs of the other findings
}

// Summarize returns one line for each problem among the findings of one kind of check. Hosts mostly share their
// network and configuration, so one cause would otherwise get a line for each host, or for each pair.
func Summarize(list []Finding) (lines []string) {
	var problems []*problem
	for _, f := range list {
		if f.Level == "ok" {
			continue
		}
		words := strings.FieldsFunc(f.Text, func(r rune) bool { return strings.ContainsRune(` ,:;"()`, r) })
		i := slices.IndexFunc(problems, func(p *problem) bool { return p.includes(&f, words) })
		switch {
		case i < 0:
			problems = append(problems, &problem{first: f, words: words})
		case f.Peer == "":
			problems[i].others = append(problems[i].others, f.Host)
		case f.Text != problems[i].first.Text: // all hosts may say the same about a peer
			problems[i].others = append(problems[i].others, f.Host+" to "+f.Peer)
		}
	}
	for _, p := range problems {
		lines = append(lines, p.String())
	}
	return lines
}

// includes reports whether the words of a finding differ from the problem's only in the names of its host and peer.
func (p *problem) includes(f *Finding, words []string) bool {
	// Two broken hosts are two problems, unlike two paths through one network.
	blamesPeer := f.What == "eligibility" || f.Presence != ""
	if blamesPeer && f.Peer != p.first.Peer {
		return false
	}
	return slices.EqualFunc(p.words, words, func(ours, theirs string) bool {
		namesHost := ours == p.first.Host && theirs == f.Host
		namesPeer := ours == p.first.Peer && theirs == f.Peer
		return ours == theirs || namesHost || namesPeer
	})
}

func (p *problem) String() string {
	switch f := &p.first; {
	case f.Host == "":
		return f.Text
	case f.Peer == "":
		return joinSome(append([]string{f.Host}, p.others...)) + ": " + f.Text
	case len(p.others) > 0:
		return fmt.Sprintf("%s; likewise from %s", f.Text, joinSome(p.others))
	default:
		return f.Text
	}
}

func joinSome(names []string) string {
	slices.Sort(names)
	names = slices.Compact(names)
	if len(names) <= maxNamed {
		return strings.Join(names, ", ")
	}
	return fmt.Sprintf("%s and %d more (see --json)", strings.Join(names[:maxNamed], ", "), len(names)-maxNamed)
}
