package hostnet

import (
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// A flowTable is the kernel's map of flows with the filter in front of it; see flow_filter in maps.h.
// The datapath finds a flow only if it was added here.
type flowTable struct {
	entries *ebpf.Map
	filter  []atomic.Uint32 // shared with the kernel
	udp     atomic.Int32    // how many flows are UDP
}

func openFlowTable(entries, filter *ebpf.Map) (*flowTable, error) {
	b, err := unix.Mmap(filter.FD(), 0, int(filter.ValueSize()), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map the filter of flows: %w", err)
	}
	t := &flowTable{entries: entries, filter: unsafe.Slice((*atomic.Uint32)(unsafe.Pointer(&b[0])), len(b)/4)}
	runtime.AddCleanup(t, func(b []byte) { _ = unix.Munmap(b) }, b) // the engine may outlive Close
	return t, nil
}

// count changes the filter's count for a flow, and returns the result.
func (t *flowTable) count(key *datapathFlowKey, change int32) uint32 {
	defer runtime.KeepAlive(t)
	if key.Protocol == protocolUDP && change != 0 { // the programs remove only TCP flows
		t.udp.Add(change)
	}
	return t.filter[int(netOrder(key.ClientPort))%len(t.filter)].Add(uint32(change))
}

// find reads a flow, and reports whether it is there.
func (t *flowTable) find(key *datapathFlowKey, f *datapathFlow) bool {
	return t.count(key, 0) != 0 && t.entries.Lookup(key, f) == nil
}

var errUDPShare = errors.New("hostnet: UDP flows fill their half of the map")

// add fails if the flow is there already, or if the map is full. UDP flows get only half of it, since
// anybody can forge them.
func (t *flowTable) add(key *datapathFlowKey, f *datapathFlow) error {
	if key.Protocol == protocolUDP && int(t.udp.Load()) >= max(int(t.entries.MaxEntries())/2, 1) {
		return errUDPShare
	}
	t.count(key, 1)
	err := t.entries.Update(key, f, ebpf.UpdateNoExist)
	if err != nil {
		t.count(key, -1)
	}
	return err
}

// remove fails if the flow is not there.
func (t *flowTable) remove(key *datapathFlowKey) error {
	err := t.entries.Delete(key)
	if err == nil {
		t.count(key, -1)
	}
	return err
}

func (t *flowTable) empty() bool {
	defer runtime.KeepAlive(t)
	for i := range t.filter {
		if t.filter[i].Load() != 0 {
			return false
		}
	}
	return true
}
