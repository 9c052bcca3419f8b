package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/carom-dpr/carom/internal/command/config"
)

// checkUnitHasAccess returns an error if the user of the installed systemd unit cannot read a file that the router
// needs, or cannot run one of its programs. Root, who runs the check, can do both. In doubt it finds nothing wrong.
func checkUnitHasAccess(ctx context.Context, s *config.Settings) error {
	files := s.KeyFiles()
	switch {
	case os.Geteuid() != 0:
		return nil
	case s.File() == config.DefaultFile:
		files = append(files, s.File())
	case s.Socket != config.DefaultSocket: // The file is no draft of the unit's, but belongs to another router.
		return nil
	}
	name, credential := findUnitUser(ctx)
	if credential == nil {
		return nil
	}
	isDenied := func(access, file string) bool {
		test := exec.CommandContext(ctx, "test", access, file) // So the kernel decides, also by folders and ACLs.
		test.SysProcAttr = &syscall.SysProcAttr{Credential: credential}
		failure, hasRun := errors.AsType[*exec.ExitError](test.Run())
		return hasRun && failure.Exited()
	}
	for _, file := range files {
		if isDenied("-r", file) {
			return fmt.Errorf("carom.service runs as the user %s, who cannot read %s: run \"chown %[1]s %[2]s\", and let that user enter its folder", name, file)
		}
	}
	for _, file := range s.Programs() {
		if isDenied("-x", file) {
			return fmt.Errorf("carom.service runs as the user %s, who cannot run %s: run \"chmod a+rx %[2]s\", and let that user enter its folder", name, file)
		}
	}
	return nil
}

// findUnitUser returns as whom carom.service runs. The credential is nil if there is no such unit, or if it names no user.
func findUnitUser(ctx context.Context) (name string, _ *syscall.Credential) {
	out, _ := exec.CommandContext(ctx, "systemctl", "show", "--property=User,Group,SupplementaryGroups", "carom.service").Output()
	unit := make(map[string]string)
	for line := range strings.Lines(string(out)) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		unit[key] = value
	}
	who, err := user.Lookup(unit["User"])
	if err != nil {
		return "", nil
	}
	memberships, _ := who.GroupIds()
	credential := &syscall.Credential{Uid: parseID(who.Uid), Gid: groupID(cmp.Or(unit["Group"], who.Gid))}
	for _, group := range slices.Concat(memberships, strings.Fields(unit["SupplementaryGroups"])) {
		credential.Groups = append(credential.Groups, groupID(group))
	}
	return who.Username, credential
}

// groupID returns the ID of a group, given its name or its number.
func groupID(group string) uint32 {
	if found, err := user.LookupGroup(group); err == nil {
		return parseID(found.Gid)
	}
	return parseID(group)
}

// parseID returns root's ID if the text is no number.
func parseID(text string) uint32 {
	id, _ := strconv.ParseUint(text, 10, 32)
	return uint32(id)
}
