package node

import (
	"encoding/json"
	"errors"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"time"
)

// savedTemplates are the content of Config.TemplateFile.
type savedTemplates struct {
	Written time.Time       `json:"written"`
	Groups  []templateGroup `json:"templates"`
}

// restore reads the file once the node has joined. Before that, the clients of hosts that it has yet to hear from
// would move.
func (w *templateWorker) restore() {
	if w.restored.Load() || w.cfg.TemplateFile == "" || w.view.Load().joining {
		return
	}
	defer w.restored.Store(true)
	var saved savedTemplates
	text, err := os.ReadFile(w.cfg.TemplateFile)
	if err == nil {
		err = json.Unmarshal(text, &saved)
	}
	switch {
	case err == nil:
		for i := range saved.Groups {
			saved.Groups[i].Guessed = false // or this router's first guesses, which are newer, would stay
		}
		w.mergeTemplates(saved.Groups, max(time.Since(saved.Written), 0), func(netip.Addr) bool { return true })
	case !errors.Is(err, fs.ErrNotExist):
		w.cfg.Logger.Warn("cannot read to which hosts the last router has bound clients, so idle ones may move", "file", w.cfg.TemplateFile, "err", err)
	}
}

// save replaces the file, unless it has yet to be read. Without templates there is none.
func (w *templateWorker) save() {
	if !w.restored.Load() {
		return
	}
	now, file := time.Now(), w.cfg.TemplateFile
	var err error
	if list := slices.Collect(w.engine.Control().Templates(now)); len(list) == 0 {
		if err = os.Remove(file); errors.Is(err, fs.ErrNotExist) {
			err = nil
		}
	} else {
		text, _ := json.Marshal(savedTemplates{now, groupTemplates(list, 0)}) // it has only plain data
		if err = os.WriteFile(file+".new", text, 0o600); err == nil {
			err = os.Rename(file+".new", file)
		}
	}
	if err != nil && w.loggedErrors.IsNew(err.Error(), now) {
		w.cfg.Logger.Warn("cannot save to which hosts clients are bound, so the next router depends on its peers for that", "err", err)
	}
}
