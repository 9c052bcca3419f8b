package node

import (
	"encoding/json"
	"errors"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/loadinfo"
)

// savedTemplates are the content of Config.TemplateFile.
type savedTemplates struct {
	Written time.Time       `json:"written"`
	Groups  []templateGroup `json:"templates"`
}

// restore reads the file once the node has joined. Before that, the clients of hosts that it has yet to hear from
// would move.
func (k *templateKeeper) restore() {
	if k.restored || k.cfg.TemplateFile == "" || k.State() == loadinfo.Joining {
		return
	}
	k.restored = true
	var saved savedTemplates
	text, err := os.ReadFile(k.cfg.TemplateFile)
	if err == nil {
		err = json.Unmarshal(text, &saved)
	}
	switch {
	case err == nil:
		k.mergeTemplates(saved.Groups, max(time.Since(saved.Written), 0), func(netip.Addr) bool { return true })
	case !errors.Is(err, fs.ErrNotExist):
		k.cfg.Logger.Warn("cannot read to which hosts the last router has bound clients, so idle ones may move", "file", k.cfg.TemplateFile, "err", err)
	}
}

// save replaces the file, unless it has yet to be read. Without templates there is none.
func (k *templateKeeper) save() {
	if !k.restored {
		return
	}
	now, file := time.Now(), k.cfg.TemplateFile
	var err error
	if list := slices.Collect(enginectl.Of(k.engine).Templates(now)); len(list) == 0 {
		if err = os.Remove(file); errors.Is(err, fs.ErrNotExist) {
			err = nil
		}
	} else {
		text, _ := json.Marshal(savedTemplates{now, groupTemplates(list, 0)}) // it has only plain data
		if err = os.WriteFile(file+".new", text, 0o600); err == nil {
			err = os.Rename(file+".new", file)
		}
	}
	if err != nil && k.faults.IsNew(err.Error(), now) {
		k.cfg.Logger.Warn("cannot save to which hosts clients are bound, so the next router depends on its peers for that", "err", err)
	}
}
