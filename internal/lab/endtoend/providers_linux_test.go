package endtoend

// This file has stand-ins for the APIs of two clouds, and tests the programs in examples/move against them. The
// stand-ins follow the providers' API references. They were never compared with the real services.

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// A provider knows which machine has which floating address. Its clock is the number of requests that it has got, so
// a move never ends after its client has stopped asking. The machines are h1 to h4, with the IDs 1 to 4.
type provider struct {
	mu       sync.Mutex
	owners   map[string]int // the machine of each floating address; 0 for none
	moves    []*assignment
	requests []time.Time                    // when each has come
	duration int                            // of a move, in requests
	reroute  func(addr string, machine int) // tells the network, if there is one

	isReadOnly    bool // the credentials allow no change
	movesFail     bool // Hetzner accepts a move, and reports an error later
	needsUnassign bool // Hetzner refuses to assign an address that some machine has

	// codeSuffix follows the code of Hetzner's errors. It makes Debian 12's client print them as newer clients do, which
	// add the response's correlation ID: "(locked, 0a1b)".
	codeSuffix string
}

// An assignment is the move of an address to a machine.
type assignment struct {
	addr      string
	machine   int
	remaining int // requests
}

const providerMachines = 4

// serve runs one of the provider's APIs until the test ends, one request at a time.
func (p *provider) serve(m machine, address string, api func(*provider) http.Handler) {
	ln := m.ListenForTest(m.t, "tcp", address)
	handler := api(p)
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.advance()
		handler.ServeHTTP(w, r)
	})}
	go server.Serve(ln)
	m.t.Cleanup(func() { server.Close() })
}

func (p *provider) advance() {
	p.requests = append(p.requests, time.Now())
	for _, a := range p.moves {
		if a.remaining--; a.remaining != 0 || p.movesFail {
			continue
		}
		p.owners[a.addr] = a.machine
		if p.reroute != nil {
			p.reroute(a.addr, a.machine)
		}
	}
}

// beginMove returns the number of the new move, counting from 1.
func (p *provider) beginMove(addr string, machine int) int {
	p.moves = append(p.moves, &assignment{addr, machine, max(p.duration, 1)})
	return len(p.moves)
}

func (p *provider) ownerOf(addr string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.owners[addr]
}

type object = map[string]any

// hetznerAPI has the calls of Hetzner Cloud's API v1 for floating IPs, and for their servers and actions.
func hetznerAPI(p *provider) http.Handler {
	addrs := slices.Sorted(maps.Keys(p.owners)) // The ID of each is its index plus 1.
	failure := func(status int, code string) (int, object) {
		return status, object{"error": object{"code": code + p.codeSuffix, "message": "the stand-in refuses"}}
	}
	describeServers := func(name string) (servers []object) {
		for id := 1; id <= providerMachines; id++ {
			if name == "" || name == fmt.Sprint("h", id) {
				servers = append(servers, object{"id": id, "name": fmt.Sprint("h", id)})
			}
		}
		return servers
	}
	describeAddr := func(id int) object {
		described := object{"id": id, "ip": addrs[id-1], "type": "ipv4", "server": nil}
		if owner := p.owners[addrs[id-1]]; owner != 0 {
			described["server"] = owner
		}
		return described
	}
	describeAction := func(id int) object {
		action := object{"id": id, "status": "success"}
		if p.moves[id-1].remaining > 0 {
			action["status"] = "running"
		} else if p.movesFail {
			action["status"] = "error"
			action["error"] = object{"code": "action_failed", "message": "the stand-in has failed"}
		}
		return action
	}

	mux := http.NewServeMux()
	handle := func(pattern string, answer func(r *http.Request, id int) (status int, body object)) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			status, body := failure(http.StatusUnauthorized, "unauthorized")
			if r.Header.Get("Authorization") == "Bearer your-token" {
				id, _ := strconv.Atoi(r.PathValue("id"))
				status, body = answer(r, id)
			}
			w.Header().Set("Content-Type", "application/json")
			w.WriteHeader(status)
			_ = json.NewEncoder(w).Encode(body) // The client may have been killed.
		})
	}
	handle("GET /v1/servers", func(r *http.Request, _ int) (int, object) {
		return http.StatusOK, object{"servers": describeServers(r.FormValue("name"))}
	})
	handle("GET /v1/servers/{id}", func(_ *http.Request, id int) (int, object) {
		return http.StatusOK, object{"server": describeServers("")[id-1]}
	})
	handle("GET /v1/floating_ips", func(r *http.Request, _ int) (int, object) {
		const pageSize = 50
		page, _ := strconv.Atoi(cmp.Or(r.FormValue("page"), "1"))
		var listed []object
		for id := (page-1)*pageSize + 1; id <= min(page*pageSize, len(addrs)); id++ {
			listed = append(listed, describeAddr(id))
		}
		pagination := object{"next_page": nil}
		if page*pageSize < len(addrs) {
			pagination["next_page"] = page + 1
		}
		return http.StatusOK, object{"floating_ips": listed, "meta": object{"pagination": pagination}}
	})
	handle("GET /v1/floating_ips/{id}", func(_ *http.Request, id int) (int, object) {
		return http.StatusOK, object{"floating_ip": describeAddr(id)}
	})
	handle("GET /v1/actions/{id}", func(_ *http.Request, id int) (int, object) {
		return http.StatusOK, object{"action": describeAction(id)}
	})
	handle("GET /v1/actions", func(r *http.Request, _ int) (int, object) {
		id, _ := strconv.Atoi(r.FormValue("id"))
		return http.StatusOK, object{"actions": []object{describeAction(id)}}
	})
	handle("POST /v1/floating_ips/{id}/actions/{verb}", func(r *http.Request, id int) (int, object) {
		addr := addrs[id-1]
		isRunning := func(a *assignment) bool { return a.addr == addr && a.remaining > 0 }
		var to struct{ Server int } // 0 unassigns
		switch isAssign := r.PathValue("verb") == "assign"; {
		case p.isReadOnly:
			return failure(http.StatusForbidden, "forbidden")
		case isAssign && json.NewDecoder(r.Body).Decode(&to) != nil:
			return failure(http.StatusBadRequest, "json_error")
		case slices.ContainsFunc(p.moves, isRunning):
			return failure(http.StatusLocked, "locked")
		case isAssign && p.needsUnassign && p.owners[addr] != 0:
			return failure(http.StatusUnprocessableEntity, "floating_ip_assigned")
		}
		return http.StatusCreated, object{"action": describeAction(p.beginMove(addr, to.Server))}
	})
	return mux
}

// ec2API has the calls of EC2's query API for secondary private addresses. Machine 1 has the interface eni-1, with the
// primary address 10.0.0.11.
func ec2API(p *provider) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		action := r.FormValue("Action")
		fail := func(status int, code string) {
			w.WriteHeader(status)
			fmt.Fprintf(w, "<Response><Errors><Error><Code>%s</Code><Message>the stand-in refuses</Message></Error></Errors></Response>", code)
		}
		succeed := func(content string) {
			fmt.Fprintf(w, `<%sResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">%s</%[1]sResponse>`, action, content)
		}
		eni := r.FormValue("NetworkInterfaceId") + r.FormValue("NetworkInterfaceId.1")
		machine, _ := strconv.Atoi(strings.TrimPrefix(eni, "eni-"))
		addr := r.FormValue("PrivateIpAddress.1")
		parsed, _ := netip.ParseAddr(addr)
		mayTake := p.owners[addr] == 0 || r.FormValue("AllowReassignment") == "true"
		switch {
		case !strings.Contains(r.Header.Get("Authorization"), "Credential=your-key-id/"):
			fail(http.StatusUnauthorized, "AuthFailure")
		case machine < 1 || machine > providerMachines:
			fail(http.StatusBadRequest, "InvalidNetworkInterfaceID.NotFound")
		case action == "DescribeNetworkInterfaces":
			const item = "<item><privateIpAddress>%s</privateIpAddress><primary>%t</primary></item>"
			items := fmt.Sprintf(item, fmt.Sprint("10.0.0.1", machine), true)
			for secondary, owner := range p.owners {
				if owner == machine {
					items += fmt.Sprintf(item, secondary, false)
				}
			}
			succeed("<networkInterfaceSet><item><privateIpAddressesSet>" + items + "</privateIpAddressesSet></item></networkInterfaceSet>")
		case action != "AssignPrivateIpAddresses":
			fail(http.StatusBadRequest, "InvalidAction")
		case p.isReadOnly:
			fail(http.StatusForbidden, "UnauthorizedOperation")
		case !netip.MustParsePrefix("10.0.0.0/24").Contains(parsed) || !mayTake:
			fail(http.StatusBadRequest, "InvalidParameterValue")
		default:
			p.beginMove(addr, machine)
			succeed("<networkInterfaceId>" + eni + "</networkInterfaceId>")
		}
	})
}

// Each program runs on h2, in a network namespace that has only loopback. It asks for an address that h1 has.
func TestMovePrograms(t *testing.T) {
	lab.Require(t)
	t.Parallel()
	const addr, neighbour = "10.0.0.111", "10.0.0.112"
	clients := map[string]struct {
		api      func(*provider) http.Handler
		settings string
	}{
		"hcloud": {hetznerAPI, "HCLOUD_ENDPOINT=http://127.0.0.1/v1 HCLOUD_TOKEN=your-token SERVER=h2"},
		"aws": {ec2API, "AWS_ENDPOINT_URL=http://127.0.0.1 AWS_ACCESS_KEY_ID=your-key-id AWS_SECRET_ACCESS_KEY=your-secret " +
			"AWS_DEFAULT_REGION=eu-central-1 AWS_EC2_METADATA_DISABLED=true INTERFACE_ID=eni-2"},
	}
	for _, row := range []struct {
		client, name string
		arrange      func(p *provider)
		setting      string // replaces one of the client's
		argument     string // if not addr
		wantError    string
		isPaced      bool // The wait is so long that the requests must average at most one a second.
	}{
		{client: "hcloud", name: "slow", arrange: func(p *provider) { p.duration = 3 }},
		{client: "hcloud", name: "long lock", arrange: func(p *provider) { p.moves = []*assignment{{addr, 3, 12}} }, isPaced: true},
		{client: "hcloud", name: "second page", arrange: func(p *provider) {
			for i := range 50 {
				p.owners[fmt.Sprint("1.0.0.", i)] = 0
			}
		}},
		{client: "hcloud", name: "repeat", arrange: func(p *provider) { p.owners[addr] = 2 }},
		{client: "hcloud", name: "on its way", arrange: func(p *provider) { p.moves = []*assignment{{addr, 2, 6}} }},
		{client: "hcloud", name: "on its way elsewhere", arrange: func(p *provider) {
			p.owners[addr] = 2
			p.moves = []*assignment{{addr, 3, 6}}
		}},
		{client: "hcloud", name: "needs unassign", arrange: func(p *provider) { p.needsUnassign = true }},
		{client: "hcloud", name: "repeat needs no unassign", setting: "SERVER=2", arrange: func(p *provider) {
			p.owners[addr] = 2
			p.needsUnassign = true
			p.reroute = func(string, int) { t.Error("an address that was already there has moved") }
		}},
		{client: "hcloud", name: "errors with an ID", arrange: func(p *provider) {
			p.codeSuffix = ", 0a1b"
			p.moves = []*assignment{{addr, 3, 6}}
			p.needsUnassign = true
		}},
		{client: "hcloud", name: "refused", arrange: func(p *provider) { p.isReadOnly = true }, wantError: "forbidden"},
		{client: "hcloud", name: "fails later", arrange: func(p *provider) { p.movesFail = true }, wantError: "action_failed"},
		{client: "hcloud", name: "wrong token", setting: "HCLOUD_TOKEN=other", wantError: "unauthorized"},
		{client: "hcloud", name: "unknown server", setting: "SERVER=h9", wantError: "h9"},
		{client: "hcloud", name: "unknown address", argument: "10.0.0.1", wantError: "10.0.0.1 is no floating"},

		{client: "aws", name: "slow", arrange: func(p *provider) { p.duration = 3 }},
		{client: "aws", name: "repeat", arrange: func(p *provider) { p.owners[addr] = 2 }},
		{client: "aws", name: "on its way", arrange: func(p *provider) { p.moves = []*assignment{{addr, 2, 2}} }},
		{client: "aws", name: "refused", arrange: func(p *provider) { p.isReadOnly = true }, wantError: "UnauthorizedOperation"},
		{client: "aws", name: "unknown interface", setting: "INTERFACE_ID=eni-9", wantError: "NotFound"},
		{client: "aws", name: "unknown address", argument: "10.9.0.111", wantError: "InvalidParameterValue"},
	} {
		t.Run(row.client+"/"+row.name, func(t *testing.T) {
			skip.Without(t, row.client)
			client := clients[row.client]
			h2 := addMachine(t, lab.NewForTest(t), "h2")
			p := &provider{owners: map[string]int{addr: 1, neighbour: 1}}
			if row.arrange != nil {
				row.arrange(p)
			}
			p.serve(h2, "127.0.0.1:80", client.api)

			move := filepath.Join(t.TempDir(), "move")
			h2.shell("install ../../../examples/move/" + row.client + " " + move)
			require.NoError(t, os.WriteFile(move+".env", []byte(client.settings+"\n"+row.setting+"\n"), 0o600))
			cmd := exec.Command("timeout", "1m", move, cmp.Or(row.argument, addr)) // as the router limits it
			cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=/nonexistent"}
			out, status := h2.execute(cmd)

			wantOwner := 2
			if row.wantError != "" {
				wantOwner = 1
			}
			require.Equal(t, row.wantError == "", status == 0, out)
			require.Contains(t, out, row.wantError)
			require.Equal(t, wantOwner, p.ownerOf(addr))
			require.Equal(t, 1, p.ownerOf(neighbour))
			if row.isPaced {
				const burst = 4 // the list, and the first try
				took := p.requests[len(p.requests)-1].Sub(p.requests[0])
				require.LessOrEqual(t, len(p.requests), burst+int(took/time.Second))
			}
		})
	}
}
