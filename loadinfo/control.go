package loadinfo

import "github.com/carom-dpr/carom/internal/load/reports"

// This file has the Table's control interface. Its names are exported for this module's own packages,
// and are not promised to other programs. Go has other ways to share them, but this one keeps static types.

// Use (not promised) makes the Table show r, the reports of a router that has just started. It copies to r the objects
// and resources that the program has set, and returns t.
func (t *Table) Use(r *reports.Table) *Table {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.current = r
	for service, objects := range t.objects {
		r.SetObjects(service, objects)
	}
	if t.resources != nil {
		r.SetResources(*t.resources)
	}
	return t
}

// Reports (not promised) returns the reports that the Table shows at present. Do not keep the result.
func (t *Table) Reports() *reports.Table {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.current == nil {
		return reports.NewTable(reports.TableConfig{})
	}
	return t.current
}
