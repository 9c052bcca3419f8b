package command

import (
	"flag"
	"os"
	"strings"
	"testing"

	"go.uber.org/goleak"

	"github.com/carom-dpr/carom/internal/inspect"
)

// childVariable is the environment variable with the arguments of a child process that runs the program.
const childVariable = "CAROM_ROUTER_ARGS"

func TestMain(m *testing.M) {
	inspect.Release = "v0.1.0" // as in the documents
	if args := os.Getenv(childVariable); args != "" {
		os.Exit(Run(strings.Fields(args), os.Stdout, os.Stderr))
	}
	_ = flag.Set("test.parallel", "6") // unless told: those that run side by side mostly wait
	goleak.VerifyTestMain(m)
}
