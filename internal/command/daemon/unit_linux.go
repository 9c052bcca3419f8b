package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/datapath/bpf"
	"github.com/carom-dpr/carom/internal/input/quote"
)

// A unit is the installed carom.service. Root runs the check, and may do more than the unit's user. In doubt the methods
// find nothing wrong, and so they do for a nil unit.
type unit struct {
	user       string
	credential *syscall.Credential
	prepares   string // the commands of ExecStartPre
}

// findUnit returns the unit that would run a router with the settings. It is nil if there is none, if it names no user,
// or if this process is not root's.
func findUnit(ctx context.Context, s *config.Settings) *unit {
	belongsToOtherRouter := s.File() != config.DefaultFile && s.Socket != config.DefaultSocket // Otherwise it may be a draft.
	if os.Geteuid() != 0 || belongsToOtherRouter {
		return nil
	}
	out, _ := exec.CommandContext(ctx, "systemctl", "show", "--property=User,Group,SupplementaryGroups,ExecStartPre", "carom.service").Output()
	properties := make(map[string]string)
	for line := range strings.Lines(string(out)) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		properties[key] += value // Each command has a line of its own.
	}
	who, err := user.Lookup(properties["User"])
	if err != nil {
		return nil
	}
	memberships, _ := who.GroupIds()
	credential := &syscall.Credential{Uid: parseID(who.Uid), Gid: groupID(cmp.Or(properties["Group"], who.Gid))}
	for _, group := range slices.Concat(memberships, strings.Fields(properties["SupplementaryGroups"])) {
		credential.Groups = append(credential.Groups, groupID(group))
	}
	return &unit{user: who.Username, credential: credential, prepares: properties["ExecStartPre"]}
}

// isDenied reports whether the unit's user lacks an access to a file, given as a flag of the program test.
func (u *unit) isDenied(ctx context.Context, access, file string) bool {
	test := exec.CommandContext(ctx, "test", access, file) // So the kernel decides, also by folders and ACLs.
	test.SysProcAttr = &syscall.SysProcAttr{Credential: u.credential}
	failure, hasRun := errors.AsType[*exec.ExitError](test.Run())
	return hasRun && failure.Exited()
}

// checkAccess returns an error if the unit's user cannot read a file that the router needs, or cannot run one of its
// programs.
func (u *unit) checkAccess(ctx context.Context, s *config.Settings) error {
	if u == nil {
		return nil
	}
	files := s.KeyFiles()
	if s.File() == config.DefaultFile {
		files = append(files, s.File())
	}
	for _, file := range files {
		if u.isDenied(ctx, "-r", file) {
			return fmt.Errorf("carom.service runs as the user %s, who cannot read %s: run \"chown %s %s\", and let that user enter its folder",
				u.user, file, quote.Word(u.user), quote.Word(file))
		}
	}
	for _, file := range s.Programs() {
		if u.isDenied(ctx, "-x", file) {
			return fmt.Errorf("carom.service runs as the user %s, who cannot run %s: run \"chmod a+rx %s\", and let that user enter its folder", u.user, file, quote.Word(file))
		}
	}
	return nil
}

// checkPin returns an error if root could pin BPF's state, and the unit's user cannot.
func (u *unit) checkPin(ctx context.Context, s *config.Settings) error {
	wantsPins := !s.NoPin && s.Datapath != node.Userspace
	if u == nil || !wantsPins || u.createsFolderFor(s.Pin) {
		return nil
	}
	folder, err := bpf.FindPinRoot(s.Pin)
	if err != nil || !u.isDenied(ctx, "-w", folder) {
		return nil // The node's own check reports err.
	}
	return fmt.Errorf("carom.service runs as the user %s, who cannot write to %s: let the unit's ExecStartPre make %s for that user",
		u.user, folder, s.Pin)
}

// createsFolderFor reports whether the unit prepares a folder, or one above it, before each start. The package's unit does
// that for the default folder of the pins.
func (u *unit) createsFolderFor(pin string) bool {
	words := strings.FieldsFunc(u.prepares, func(r rune) bool { return strings.ContainsRune(" ;'\"", r) })
	return slices.ContainsFunc(words, func(folder string) bool {
		isFileSystem := folder == filepath.Dir(bpf.DefaultPin) // The unit only opens that for passing through.
		return filepath.IsAbs(folder) && !isFileSystem && strings.HasPrefix(filepath.Clean(pin)+"/", filepath.Clean(folder)+"/")
	})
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
