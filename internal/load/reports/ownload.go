package reports

import "encoding/binary"

// ownLoadLen is the length of a service's OwnLoad, in bytes: the index of the service, and the load.
const ownLoadLen = 1 + 4

// appendOwnLoads appends the loads that the program reports for its services (OwnLoad), unless b would get longer than
// maxLen. This field comes late, and so is soon left out, since peers can do without it: they then subscribe
// to load notices, which carry the same figure; see [Notices.Attach].
func (r *Report) appendOwnLoads(b []byte, maxLen int) []byte {
	var list []byte
	for i, s := range r.Services {
		if s.HasOwnLoad {
			list = binary.BigEndian.AppendUint32(append(list, byte(i)), s.OwnLoad)
		}
	}
	if longer := appendList(b, fieldOwnLoads, list, ownLoadLen); len(longer) <= maxLen {
		return longer
	}
	return b
}

// parseOwnLoads sets the OwnLoad of the services that the list names, and reports whether the list is well formed.
func (r *Report) parseOwnLoads(v []byte) bool {
	for ; len(v) >= ownLoadLen && int(v[0]) < len(r.Services); v = v[ownLoadLen:] {
		s := &r.Services[v[0]]
		s.OwnLoad = binary.BigEndian.Uint32(v[1:])
		s.HasOwnLoad = true
	}
	return len(v) == 0
}
