package command

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/carom-dpr/carom/internal/command/page"
)

// The socket and the HTTP server offer the same API. Whoever may open the socket may also see clients'
// addresses and change things. Over HTTP this takes a secret, which the socket gives out; without it, only
// figures are shown.

func (r *router) socketHandler() http.Handler {
	mux := r.apiHandler()
	mux.HandleFunc("GET /api/page", r.servePage)
	mux.HandleFunc("GET /api/listeners", func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, r.initial.listenAddrs()) })
	return mux
}

func (r *router) httpHandler() http.Handler {
	mux := r.apiHandler()
	mux.Handle("GET /", page.Handler())
	return http.NewCrossOriginProtection().Handler(r.checkHostHeader(r.checkSecret(mux)))
}

// checkHostHeader refuses requests for other hosts' names. Otherwise any site that an operator visits could point its own
// name at this host, and read the page through the browser (DNS rebinding). Monitoring uses whichever names it
// has, so its two paths are exempt.
func (r *router) checkHostHeader(h http.Handler) http.Handler {
	own := append([]string{"localhost", r.id}, r.initial.httpNames...)
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		host := (&url.URL{Host: req.Host}).Hostname()
		_, notAddr := netip.ParseAddr(host)
		isOwn := slices.ContainsFunc(own, func(name string) bool {
			return strings.EqualFold(strings.TrimSuffix(name, "."), strings.TrimSuffix(host, "."))
		})
		if notAddr != nil && !isOwn && req.URL.Path != "/metrics" && req.URL.Path != "/healthz" {
			writeError(w, http.StatusMisdirectedRequest, fmt.Errorf("%q is not known as a name of this host: use its address, or add the name to http_names", host))
			return
		}
		h.ServeHTTP(w, req)
	})
}

// checkSecret refuses requests with a wrong secret, and marks those without one as anonymous.
func (r *router) checkSecret(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		given := req.Header.Get("Authorization")
		if given != "" && subtle.ConstantTimeCompare([]byte(given), []byte("Bearer "+r.secret)) != 1 {
			writeError(w, http.StatusUnauthorized, errors.New("the secret does not match the running router's: run \"carom page\" again"))
			return
		}
		if given == "" {
			req = req.WithContext(context.WithValue(req.Context(), anonymousKey{}, true))
		}
		h.ServeHTTP(w, req)
	})
}

func (r *router) apiHandler() *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(r.metrics.registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthz", r.serveHealth)
	mux.HandleFunc("GET /api/cluster", func(w http.ResponseWriter, req *http.Request) {
		writeJSON(w, r.viewCluster(req.Context(), !isAnonymous(req.Context())))
	})
	guarded := func(h http.HandlerFunc) http.HandlerFunc {
		return func(w http.ResponseWriter, req *http.Request) {
			if isAnonymous(req.Context()) {
				writeError(w, http.StatusForbidden, errors.New(secretRequired))
				return
			}
			h(w, req)
		}
	}
	mux.HandleFunc("GET /api/self", func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, map[string]string{"id": r.id}) })
	mux.HandleFunc("GET /api/hosts/{id}", r.serveHost)
	mux.HandleFunc("GET /api/events", r.serveEvents)
	mux.HandleFunc("GET /api/history", func(w http.ResponseWriter, req *http.Request) { writeJSON(w, r.viewHistory(req.Context(), time.Now())) })
	mux.HandleFunc("GET /api/flows", guarded(r.serveFlows))
	mux.HandleFunc("GET /api/explain", guarded(r.serveExplain))
	mux.HandleFunc("GET /api/doctor", guarded(r.serveDoctor))
	mux.HandleFunc("POST /api/hosts/{id}/drain", guarded(r.serveDrain))
	mux.HandleFunc("POST /api/hosts/{id}/undrain", guarded(r.serveDrain))
	mux.HandleFunc("POST /api/hosts/{id}/forget", guarded(r.serveForget))
	return mux
}

// secretRequired is the error for requests without the secret.
const secretRequired = "only figures are shown here: open the link that \"carom page\" prints on this host"

// serveHost responds with one host's view.
func (r *router) serveHost(w http.ResponseWriter, req *http.Request) {
	r.serveHostView(w, req, func(id string) (hostView, error) { return hostRPC.call(req.Context(), r, id, struct{}{}) })
}

// serveDrain drains a host, or ends that.
func (r *router) serveDrain(w http.ResponseWriter, req *http.Request) {
	var drain drainRequest
	if strings.HasSuffix(req.URL.Path, "/drain") {
		if err := json.NewDecoder(http.MaxBytesReader(w, req.Body, 1<<10)).Decode(&drain); err != nil || !drain.NoNewFlows && !drain.NoRedirects {
			writeError(w, http.StatusBadRequest, errors.New(`say what to stop: {"take":true} for taking new connections, {"hand":true} for redirecting them, or both`))
			return
		}
	}
	drain.By = r.id
	r.serveHostView(w, req, func(id string) (hostView, error) { return drainRPC.call(req.Context(), r, id, drain) })
}

// serveHostView responds with the view that call gets from the host in the request's path.
func (r *router) serveHostView(w http.ResponseWriter, req *http.Request, call func(id string) (hostView, error)) {
	id := req.PathValue("id")
	if err := r.checkHostID(id); err != nil {
		writeError(w, http.StatusNotFound, err)
		return
	}
	view, err := call(id)
	if err != nil {
		writeError(w, http.StatusBadGateway, err)
		return
	}
	writeJSON(w, view)
}

// checkHostID returns an error if there is no such host. It lists the existing ones.
func (r *router) checkHostID(id string) error {
	var names []string
	for _, m := range r.node.Control().Status().Members {
		names = append(names, m.ID)
	}
	return checkOneOf("host", id, names)
}

func checkOneOf(what, name string, names []string) error {
	if slices.Contains(names, name) {
		return nil
	}
	return fmt.Errorf("there is no %s %q: give one of %s", what, name, strings.Join(names, ", "))
}

// serveFlows writes the connections as they arrive, one per line.
func (r *router) serveFlows(w http.ResponseWriter, req *http.Request) {
	get := req.URL.Query().Get
	host := get("host")
	filter, limit, err := r.parseFlowQuery(get)
	if err != nil {
		writeError(w, http.StatusBadRequest, err)
		return
	}
	w.Header().Set("Content-Type", "application/x-ndjson")
	lines := json.NewEncoder(w)
	err = r.flows(req.Context(), flowRequest{flowFilter: filter}, func(v *flowView) bool {
		if host != "" && host != v.EntryHost && host != v.ServingHost {
			return true
		}
		limit--
		return limit >= 0 && lines.Encode(v) == nil
	})
	if err != nil {
		_ = lines.Encode(map[string]string{"error": err.Error()})
	}
}

// parseFlowQuery returns which connections the client wants, and how many at most.
func (r *router) parseFlowQuery(get func(string) string) (f flowFilter, limit int, err error) {
	if text := get("client"); text != "" {
		f, err = parseClient(text)
	}
	if host := get("host"); host != "" && err == nil {
		err = r.checkHostID(host)
	}
	f.Service = get("service")
	if f.Service != "" && err == nil {
		err = checkOneOf("service", f.Service, sortedKeys(r.node.Control().Status().Services))
	}
	if text := get("limit"); text != "" && err == nil {
		if limit, err = strconv.Atoi(text); err != nil || limit < 0 {
			err = fmt.Errorf("limit %q: give a number, or 0 for all", text)
		}
	}
	if limit == 0 {
		limit = math.MaxInt
	}
	return f, limit, err
}

// serveExplain responds with the hosts that serve a client's connections, and the reasons.
func (r *router) serveExplain(w http.ResponseWriter, req *http.Request) {
	filter, err := parseClient(req.URL.Query().Get("client"))
	if err != nil {
		writeError(w, http.StatusBadRequest, err)
		return
	}
	list, err := r.explain(req.Context(), filter)
	if len(list) == 0 && err != nil {
		writeError(w, http.StatusBadGateway, err)
		return
	}
	writeJSON(w, list)
}

// newSecret returns the secret that gives full access to the page. Each start of the router makes a new one.
func newSecret() string { return rand.Text() }

// servePage responds with the page's URL. The secret is in the fragment, which browsers do not send.
func (r *router) servePage(w http.ResponseWriter, _ *http.Request) {
	if r.initial.listeners.http == nil {
		writeError(w, http.StatusNotFound, errors.New("http is empty in the configuration: give an address and a port, and restart the router"))
		return
	}
	at := url.URL{Scheme: "http", Host: r.initial.listeners.http.Addr().String(), Path: "/", Fragment: "key=" + r.secret}
	writeJSON(w, map[string]string{"url": at.String()})
}

func writeJSON(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v) // fails only if the client is gone
}

// writeError responds with an error.
func writeError(w http.ResponseWriter, code int, err error) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	writeJSON(w, map[string]string{"error": err.Error()})
}

// serveHealth responds with the router's state in words.
func (r *router) serveHealth(w http.ResponseWriter, _ *http.Request) {
	s := r.node.Control().Status()
	health, err := r.checkHealth(&s)
	if err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	fmt.Fprintln(w, health)
}

// serveEvents writes the events of all hosts, one per line, newest last. Only authorized clients see what programs
// have printed, and warnings about the configuration.
func (r *router) serveEvents(w http.ResponseWriter, req *http.Request) {
	authorized := !isAnonymous(req.Context())
	var since time.Time
	if text := req.URL.Query().Get("since"); text != "" {
		var err error
		if since, err = time.Parse(time.RFC3339, text); err != nil {
			writeError(w, http.StatusBadRequest, fmt.Errorf("since %q: give a time such as %s", text, time.Now().UTC().Format(time.RFC3339)))
			return
		}
	}
	w.Header().Set("Content-Type", "application/x-ndjson")
	lines := json.NewEncoder(w)
	all, err := r.events(req.Context(), since)
	for _, e := range all {
		if !authorized && e.Event == eventWeakConfig {
			continue
		}
		if authorized && e.Output != "" {
			e.Text += ": " + e.Output
		}
		e.Output = ""
		_ = lines.Encode(e)
	}
	if err != nil {
		_ = lines.Encode(map[string]string{"error": err.Error()})
	}
}
