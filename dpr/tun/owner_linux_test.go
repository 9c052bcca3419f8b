package tun

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Everybody may open /dev/net/tun, as udev configures it. Still, only its creator may
// attach to the interface, even if the interface existed before or belongs to another user.
func TestOtherUsersCannotAttach(t *testing.T) {
	var noOtherUser error
	inNamespace(t, func() { noOtherUser = becomeNobody() })
	skip.Missing(t, noOtherUser)
	inNamespace(t, func() {
		require.NoError(t, netlink.LinkAdd(&netlink.Tuntap{
			LinkAttrs: netlink.LinkAttrs{Name: "others0"}, Mode: netlink.TUNTAP_MODE_TUN, Owner: nobody, Flags: netlink.TUNTAP_ONE_QUEUE,
		}))
		var fds []int
		names := []string{"new0", "others0"}
		for _, name := range names {
			i, err := Open(name)
			require.NoError(t, err)
			defer i.Close()
			fd, err := unix.Open(device, unix.O_RDWR|unix.O_CLOEXEC, 0)
			require.NoError(t, err)
			defer unix.Close(fd)
			fds = append(fds, fd)
		}
		require.NoError(t, becomeNobody())
		for i, name := range names {
			_, err := attach(fds[i], name)
			require.ErrorIs(t, err, unix.EPERM, name)
		}
	})
}

const nobody = 65534

// becomeNobody changes the user of the calling thread alone. In a user namespace there may be no second user.
func becomeNobody() error {
	if _, _, errno := unix.RawSyscall(unix.SYS_SETRESUID, nobody, nobody, nobody); errno != 0 {
		return fmt.Errorf("cannot become user %d: %w", nobody, errno)
	}
	return nil
}
