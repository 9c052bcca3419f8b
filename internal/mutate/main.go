//go:build linux

// Mutate measures how many small changes to a package its tests notice.
//
//	mutate [-n 200 -seed 1] [-match REGEXP] [-again FILE] [-run REGEXP] [-quick 1s] [-j 2] [-locks] [-exec PROGRAM [-bpf]] PACKAGE...
//
// It prints the changes (mutants) that no test notices, beginning with those that no test
// reaches, and a table. Each package is compiled only once, with all mutants in it; a variable
// in the environment turns one on. The tree is not changed.
//
// Changed code may do anything, so tests run as the user nobody, in a network namespace of
// their own. Setting that up needs root. With -exec they stay root, and that program must
// confine them, as confine.sh does.
//
// With -locks it removes locks instead, and runs the tests with the race detector.
//
// With -bpf it changes the C program in a package's folder bpf instead of the Go code. That
// needs clang and -exec. Mutants that the kernel's verifier rejects are counted apart.
package main

import (
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// A selection says which mutants to try, and with which tests.
type selection struct {
	match regexp.Regexp
	again string // the output of an earlier run
	n     int
	seed  uint64
	run   string
	quick time.Duration
	jobs  int
	exec  string
	bpf   bool
	locks bool
}

func main() {
	var s selection
	flag.TextVar(&s.match, "match", regexp.MustCompile(""), "try only mutants whose line of output matches this `regexp`")
	flag.Func("again", "try only the mutants in this `file`, the output of an earlier run", func(name string) error {
		text, err := os.ReadFile(name)
		s.again = "\n" + string(text)
		return err
	})
	flag.IntVar(&s.n, "n", 0, "the size of a random sample from all packages together; 0 tries all mutants")
	flag.Uint64Var(&s.seed, "seed", 1, "the seed of the sample")
	flag.StringVar(&s.run, "run", "^(Test|Fuzz|Example)", "use only tests that match this `regexp`")
	flag.DurationVar(&s.quick, "quick", 0, "spend only this much processor time on a mutant, and trust the first failure: to find gaps, not to count them")
	flag.IntVar(&s.jobs, "j", 2, "how many tests run at the same time")
	flag.Func("exec", "run tests as root through this `program`, such as internal/mutate/confine.sh", func(name string) (err error) {
		s.exec, err = filepath.Abs(name)
		return err
	})
	flag.BoolVar(&s.bpf, "bpf", false, "change the packages' BPF programs instead of their Go code; needs -exec")
	flag.BoolVar(&s.locks, "locks", false, "remove locks instead of making other changes, and use the race detector")
	flag.Parse()
	log.SetFlags(0)
	if err := run(os.Stdout, flag.Args(), &s); err != nil {
		log.Fatal(err)
	}
}

func run(out io.Writer, patterns []string, s *selection) error {
	pkgs, err := load(patterns)
	if err != nil {
		return err
	}
	for _, p := range pkgs {
		if s.bpf {
			if err := p.parseBPF(); err != nil {
				return err
			}
		}
	}
	s.apply(pkgs)
	table := "\nmutants noticed\n"
	for _, p := range pkgs {
		if len(p.mutants) == 0 {
			continue
		}
		noticed, rejected, err := try(out, p, s)
		if err != nil {
			return fmt.Errorf("%s: %w", p.ImportPath, err)
		}
		table += fmt.Sprintf("%7d %7d  %s\n", len(p.mutants)-rejected, noticed-rejected, p.ImportPath)
		if s.bpf {
			table += fmt.Sprintf("%7d more are rejected by the verifier\n", rejected)
		}
	}
	_, err = io.WriteString(out, table)
	return err
}

// apply removes the mutants that are not selected.
func (s *selection) apply(pkgs []*pkg) {
	var all []*mutant
	for _, p := range pkgs {
		for _, m := range p.mutants {
			// Earlier output is compared without places, since edits move lines.
			if m.lock == s.locks && s.match.MatchString(m.String()) && (s.again == "" || strings.Contains(s.again, " "+m.change+"\n")) {
				all = append(all, m)
			}
		}
	}
	if 0 < s.n && s.n < len(all) {
		log.Printf("trying %d of %d mutants", s.n, len(all))
		rand.New(rand.NewPCG(s.seed, 0)).Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		all = all[:s.n]
	}
	for _, p := range pkgs {
		p.mutants = slices.DeleteFunc(p.mutants, func(m *mutant) bool { return !slices.Contains(all, m) })
	}
}

// try prints the mutants of p that no test notices, and counts the others, and those of them
// that the verifier rejects.
func try(out io.Writer, p *pkg, sel *selection) (noticed, rejected int, err error) {
	tmp, err := os.MkdirTemp("", "mutate")
	if err != nil {
		return 0, 0, err
	}
	defer os.RemoveAll(tmp)
	s, err := newSuite(p, tmp, sel)
	if err != nil {
		return 0, 0, err
	}
	reachable := len(s.reaching)
	if sel.bpf {
		if err := s.prepareBPF(p); err != nil {
			return 0, 0, err
		}
	}
	var ids []int
	for id, m := range p.mutants {
		if s.reaching[id] == nil {
			fmt.Fprintln(out, m)
		} else {
			ids = append(ids, id)
		}
	}
	log.Printf("%s: tests reach %d of %d mutants", p.ImportPath, reachable, len(p.mutants))
	err = each(sel.jobs, ids, func(id int) {
		ok := s.notices(id, p.mutants[id].function)
		s.mu.Lock()
		defer s.mu.Unlock()
		if ok {
			noticed++
		} else {
			fmt.Fprintln(out, p.mutants[id])
		}
	})
	return noticed, len(s.rejected), err
}
