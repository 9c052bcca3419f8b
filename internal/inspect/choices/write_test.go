package choices_test

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/lab/bubble"
)

// A handler gives each record's host and reason to a function.
type handler struct {
	slog.Handler
	take func(string)
}

func (handler) Enabled(context.Context, slog.Level) bool { return true }

func (h handler) Handle(_ context.Context, r slog.Record) error {
	values := make(map[string]string)
	r.Attrs(func(a slog.Attr) bool {
		values[a.Key] = a.Value.String()
		return true
	})
	h.take(values["host"] + " " + values["reason"])
	return nil
}

// startLog returns a log of the service web on h1, and a function that ends its writer.
func startLog(t *testing.T, take func(string)) (log *choices.Log, finish func()) {
	log = choices.NewLog()
	log.SetLogged([]string{"web"})
	ctx, cancel := context.WithCancel(t.Context())
	go log.Write(ctx, handler{take: take}, "h1")
	return log, func() {
		cancel()
		synctest.Wait()
	}
}

func TestOneRecordForEachConnection(t *testing.T) {
	type step struct {
		pause  time.Duration
		isn    uint32
		host   string
		reason control.Reason
	}
	const s, tcp, udp = time.Second, flowstate.TCP, flowstate.UDP
	first := step{host: "h2"}
	repeats := func(pause time.Duration) step { return step{pause, 0, "h2", control.SamePorts} }
	refused := func(pause time.Duration) step { return step{pause, 0, "", control.Refused} }
	for _, tt := range []struct {
		name    string
		service string
		proto   flowstate.Proto
		steps   []step
		want    []string
	}{
		{"not logged", "mail", tcp, []step{first}, nil},
		{"local", "web", tcp, []step{{}}, []string{"h1 policy"}},
		{"retransmitted", "web", tcp, []step{first, repeats(s), repeats(30 * s)}, []string{"h2 policy"}},
		{"reused ports", "web", tcp, []step{first, {0, 7, "h2", control.SamePorts}}, []string{"h2 policy", "h2 same-ports"}},
		{"silent peer", "web", tcp, []step{first, repeats(s), repeats(2 * s), repeats(4 * s), {0, 0, "", control.Redispatched}}, []string{"h1 redispatched"}},
		{"moved too late", "web", tcp, []step{first, {3 * s, 0, "h3", control.Redispatched}}, []string{"h2 policy", "h3 redispatched"}},
		{"waits and is served", "web", tcp, []step{first, {reason: control.Waiting}, {4 * s, 0, "h2", 0}, {reason: control.Waiting}, {4 * s, 0, "h3", 0}}, []string{"h3 queued"}},
		{"still waits at the end", "web", tcp, []step{first, {reason: control.Waiting}}, nil},
		{"waits in vain", "web", tcp, []step{first, {reason: control.Waiting}, repeats(s), {9 * s, 0, "", control.Refused}}, []string{" refused"}},
		{"refused datagrams", "web", udp, []step{{reason: control.Refused}, {reason: control.Refused}}, []string{" refused"}},
		{"refused for long", "web", udp, []step{refused(0), refused(s), refused(s), refused(20 * s), refused(20 * s)}, []string{" refused"}},
		{"refused, then served", "web", udp, []step{refused(0), refused(5 * s), {5 * s, 0, "h2", 0}}, []string{" refused", "h2 policy"}},
		{"two refused flows", "web", udp, []step{refused(0), refused(time.Hour)}, []string{" refused", " refused"}},
		{"repeated datagram", "web", udp, []step{first, {reason: control.Refused}, {s, 0, "h3", control.Redispatched}}, []string{"h3 redispatched"}},
		{"two UDP flows", "web", udp, []step{first, {30 * s, 0, "h2", 0}}, []string{"h2 policy", "h2 policy"}},
	} {
		bubble.Run(t, tt.name, func(t *testing.T) {
			var got []string
			log, finish := startLog(t, func(line string) { got = append(got, line) })
			for _, next := range tt.steps {
				time.Sleep(next.pause)
				log.Note(&control.Choice{Service: tt.service, Proto: tt.proto, At: time.Now(), ISN: next.isn, Host: next.host, Reason: next.reason})
			}
			finish()
			require.Equal(t, tt.want, got)
		})
	}
}

// While the logger hangs, choices go on, and each is either written later or counted.
func TestSlowLogDropsAndCounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		written := 0
		resume := make(chan struct{})
		log, finish := startLog(t, func(string) { <-resume; written++ })
		const total = choices.MaxUnwritten + 100
		for conn := range uint64(total) {
			log.Note(&control.Choice{Service: "web", At: time.Now(), Conn: conn})
			if conn == 0 {
				time.Sleep(2 * time.Second)
			}
		}
		close(resume)
		finish()
		require.EqualValues(t, 99, log.Dropped())
		require.Equal(t, total-99, written)
	})
}
