//go:build linux

package lab

import (
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// fatalRecorder records fatal messages without ending the test.
type fatalRecorder struct {
	*testing.T
	messages []string
}

func (c *fatalRecorder) Fatal(args ...any) { c.messages = append(c.messages, fmt.Sprint(args...)) }

func TestEachSiteFailsOnce(t *testing.T) {
	var got []string
	for in := range Injections(t) {
		require.NoError(t, in.Do(func() error {
			first := len(openDescriptors()) > 0 // Each line of a test is a site of its own.
			got = append(got, fmt.Sprintln(first, len(openDescriptors()) > 0, in.Err() != nil, in.Site))
			_, err := os.ReadDir("/") // the test's own call
			return err
		}))
	}
	require.Equal(t, []string{"true true false \n", "false true true lab.openDescriptors os.ReadDir\n", "true false true lab.openDescriptors os.ReadDir\n"}, got)
}

func TestInjectionsReportMisuse(t *testing.T) {
	c := &fatalRecorder{T: t}
	for range Injections(c) {
	}
	for in := range Injections(c) {
		require.NoError(t, in.Do(func() error {
			openDescriptors()
			f, err := os.Open("/")
			t.Cleanup(func() { f.Close() })
			return err
		}))
	}
	require.Equal(t, []string{
		"lab: there was no system call that could fail",
		"lab: 1 descriptors are left after a failure in lab.openDescriptors os.ReadDir",
	}, c.messages)
}
