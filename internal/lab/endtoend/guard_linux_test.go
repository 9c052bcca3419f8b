package endtoend

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// After a reboot, a host with a guard does not reset unknown connections. Once its router runs, and no peer has
// them, it does.
func TestGuard(t *testing.T) {
	s, a, _ := newPair(t)
	a.config["pin"] = `""`
	before := s.mustDial(a)

	// The host is switched off and on again, and has no addresses yet.
	mac := a.MAC(t)
	require.NoError(t, s.lab.PowerOff(a.Host))
	var err error
	a.Host, err = s.lab.AddHostWithPorts("a", lab.Port{MAC: mac})
	require.NoError(t, err)
	settings := a.config
	a.config = map[string]string{"addr": "late0", "services": "{port: 1-6000}"}
	a.mustCarom("guard", "--timeout", "1h")
	a.config = settings
	a.shell("ip addr add 10.2.0.1/24 dev eth0; ip addr add fd02::1/64 dev eth0 nodad")
	a.startServer("a", a.listen)

	require.NoError(t, before.SetWriteDeadline(time.Now().Add(waitLimit))) // that of the greeting may have passed
	_, err = before.Write([]byte("hello"))
	require.NoError(t, err)
	after := s.mustDial(a) // a reset would have come before
	require.Equal(t, "a", after.server)
	require.NoError(t, after.closeByServer())
	require.NoError(t, before.SetReadDeadline(time.Now().Add(time.Millisecond)))
	_, err = before.Read(make([]byte, 1))
	require.ErrorIs(t, err, os.ErrDeadlineExceeded, "no reset")

	s.launchRouters()
	require.NoError(t, before.SetReadDeadline(time.Now().Add(waitLimit)))
	_, err = before.Read(make([]byte, 1))
	require.ErrorIs(t, err, unix.ECONNRESET)
	a.stopRouter(unix.SIGTERM)
	a.mustCarom("remove")
}

// The command's first router has no guard, and that is not noted. A router that has lost its connections, as at a boot, is.
func TestDoctorNotesMissingGuard(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	s, a, _ := newPair(t)
	a.config["pin"] = `""`
	a.config["weight"] = "0"
	s.launchRouters()
	s.dialUntilServedBy(a, "b")
	require.NotContains(t, a.mustCarom("doctor"), "guard")

	a.stopRouter(unix.SIGKILL)
	a.startRouter()
	a.awaitOutput("doctor", `- a: this host has booted without the guard`)
}
