package persist

import (
	"encoding/json"
	"errors"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"time"
)

// savedTemplates are the content of the file.
type savedTemplates struct {
	Written time.Time       `json:"written"`
	Groups  []templateGroup `json:"templates"`
}

// Restore reads the file, at the first call at which a service is persistent. Call it from the moment at which this host
// joins, from one goroutine. Any earlier, clients would be moved away from hosts that have merely not been heard yet. Any
// later, the clients that have waited for the router could follow a peer's outdated copy, and so renew it.
func (k *Keeper) Restore() {
	if k.restored.Load() || k.file == "" || len(k.state.Load().Persistence) == 0 {
		return
	}
	defer k.restored.Store(true)
	var saved savedTemplates
	text, err := os.ReadFile(k.file)
	if err == nil {
		err = json.Unmarshal(text, &saved)
	}
	switch {
	case err == nil:
		for i := range saved.Groups {
			// A saved template must win over this router's provisional one, although that is newer.
			saved.Groups[i].Provisional = false
		}
		k.mergeTemplates(saved.Groups, max(time.Since(saved.Written), 0), func(netip.Addr) bool { return true })
	case !errors.Is(err, fs.ErrNotExist):
		k.log.Warn("cannot read to which hosts the last router has bound clients, so idle ones may move", "file", k.file, "err", err)
	}
}

// Save replaces the file, unless it has yet to be read. If there are no templates, it removes the file. Run calls it
// regularly. Call it once more after Run, when the engine has got its last packet, since it binds clients until then.
func (k *Keeper) Save() {
	if !k.restored.Load() {
		return
	}
	now := time.Now()
	file := k.file
	var err error
	if list := slices.Collect(k.engine.Templates(now)); len(list) == 0 {
		err = os.Remove(file)
		if errors.Is(err, fs.ErrNotExist) {
			err = nil
		}
	} else {
		text, _ := json.Marshal(savedTemplates{Written: now, Groups: groupTemplates(list, 0)}) // plain data cannot fail
		if err = os.WriteFile(file+".new", text, 0o600); err == nil {
			err = os.Rename(file+".new", file)
		}
	}
	if err != nil && k.loggedErrors.IsNew(err.Error(), now) {
		k.log.Warn("cannot save to which hosts clients are bound, so the next router depends on its peers for that", "err", err)
	}
}
