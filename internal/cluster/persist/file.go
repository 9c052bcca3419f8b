package persist

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"time"

	"github.com/carom-dpr/carom/internal/util/cadence"
)

// savedTemplates are the content of the file.
type savedTemplates struct {
	Written   time.Time `json:"written"`
	Templates batch     `json:"bindings"`
}

// restore reads the file, unless it has done so. Call it only while a service binds clients.
func (k *Keeper) restore() {
	if k.hasReadFile.Load() {
		return
	}
	defer cadence.Signal(k.changed)
	defer k.hasReadFile.Store(true)
	if k.cfg.File == "" {
		return
	}
	var saved savedTemplates
	text, err := os.ReadFile(k.cfg.File)
	if err == nil {
		err = json.Unmarshal(text, &saved)
	}
	switch {
	case err == nil:
		k.merge(saved.Templates, saved.Written)
	case !errors.Is(err, fs.ErrNotExist):
		k.cfg.Log.Warn("cannot read to which hosts the last router has bound clients, so this one depends on its peers for that",
			"file", k.cfg.File, "err", err)
	}
}

// Save replaces the file, unless it has yet to be read. If there are no templates, it removes the file. Run calls it
// regularly. Call it once more after Run, when the engine has got its last packet, since it binds clients until then.
func (k *Keeper) Save() {
	file := k.cfg.File
	if file == "" || !k.hasReadFile.Load() {
		return
	}
	now := time.Now()
	var err error
	if templates := encode(k.engine.Templates(now)); len(templates) == 0 {
		err = os.Remove(file)
		if errors.Is(err, fs.ErrNotExist) {
			err = nil
		}
	} else {
		text, _ := json.Marshal(savedTemplates{Written: now, Templates: templates}) // plain data cannot fail
		if err = os.WriteFile(file+".new", text, 0o600); err == nil {
			err = os.Rename(file+".new", file)
		}
	}
	if err != nil && k.loggedErrors.IsNew(err.Error(), now) {
		k.cfg.Log.Warn("cannot save to which hosts clients are bound, so the next router depends on its peers for that", "err", err)
	}
}
