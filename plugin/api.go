package plugin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/portcheck"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/trace"
	"github.com/isthmus-net/isthmus/plugin/membership"
	"github.com/isthmus-net/isthmus/plugin/naming"
	"github.com/isthmus-net/isthmus/plugin/networks"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/reservation"
	"github.com/isthmus-net/isthmus/plugin/update"
)

// addAPI registers the handlers for the command-line API.
func (s *server) addAPI(mux *http.ServeMux) {
	s.addReports(mux)
	mux.HandleFunc("GET "+report.Path+"backup", s.serveBackup)
	mux.Handle(report.Path+"page/", http.StripPrefix(report.Path+"page", s.statusPage()))

	for path, command := range map[string]command{
		"node/rm":          jsonCommand(60*time.Second, onComponent(recoveryOf, (*membership.Recovery).Remove)),
		"networks/forget":  jsonCommand(30*time.Second, onComponent(forgetterOf, (*networks.Forgetter).Forget)),
		"networks/update":  jsonCommand(100*time.Second, onComponent(updaterOf, (*update.Coordinator).Update)),
		"networks/export":  jsonCommand(30*time.Second, onComponent(instanceOf, (*instance).exportNetworks)),
		"networks/await":   jsonCommand(60*time.Second, onComponent(updaterOf, (*update.Coordinator).Await)),
		"networks/verify":  jsonCommand(100*time.Second, onComponent(updaterOf, (*update.Coordinator).Verify)),
		"ipam/release":     jsonCommand(60*time.Second, onComponent(releaserOf, (*reservation.Releaser).Release)),
		"promote":          jsonCommand(15*time.Second, onComponent(namesOf, (*naming.Service).Promote)),
		"ports/check":      jsonCommand(15*time.Second, onComponent(portsOf, (*portcheck.Checker).Check)),
		"trace":            jsonCommand(15*time.Second, onComponent(tracerOf, (*trace.Tracer).Trace)),
		"leave":            jsonCommand(report.LeaveTimeout, exclusive((*server).leave)),
		"reset":            jsonCommand(80*time.Second, exclusive((*server).reset)),
		"adopt":            jsonCommand(30*time.Second, exclusive((*server).adopt)),
		"key/rotate":       jsonCommand(30*time.Second, exclusive((*server).rotate)),
		"recover":          rebuildCommand(fromHosts),
		"recover/rehearse": rebuildCommand(fromHosts),
		"restore":          rebuildCommand(fromBackup),
		"restore/rehearse": rebuildCommand(fromBackup),
	} {
		mux.HandleFunc("POST "+report.Path+path, func(w http.ResponseWriter, r *http.Request) { s.serveCommand(w, r, command) })
	}
}

func recoveryOf(n *instance) *membership.Recovery  { return n.recovery }
func forgetterOf(n *instance) *networks.Forgetter  { return n.forgetter }
func releaserOf(n *instance) *reservation.Releaser { return n.releaser }
func updaterOf(n *instance) *update.Coordinator    { return n.updater }
func portsOf(n *instance) *portcheck.Checker       { return n.ports }
func namesOf(n *instance) *naming.Service          { return n.names }
func tracerOf(n *instance) *trace.Tracer           { return n.tracer }

// A command handles a POST request, and returns the value to encode as the response.
type command func(*server, *http.Request) (any, error)

func (s *server) serveCommand(w http.ResponseWriter, r *http.Request, run command) {
	resp, err := run(s, r)
	if err != nil {
		s.log.WithField("request", r.URL.Path).WithError(err).Warn("API request failed")
		encodeError(w, err)
		return
	}

	encodeReport(w, resp)
}

// jsonCommand returns a command that decodes the body of the request, and calls fn with the given timeout.
func jsonCommand[Req, Resp any](timeout time.Duration, fn func(*server, context.Context, Req) (Resp, error)) command {
	return func(s *server, r *http.Request) (any, error) {
		ctx, cancel := context.WithTimeout(r.Context(), timeout)
		defer cancel()

		body, err := io.ReadAll(io.LimitReader(r.Body, maxBody))
		if err != nil {
			return nil, err
		}

		req, err := decode[Req](body)
		if err != nil {
			return nil, err
		}

		return fn(s, ctx, *req)
	}
}

// rebuildCommand returns a command that rebuilds the cluster state, or performs a dry run. It has no overall timeout,
// because the cluster state may be large. Each step that waits has its own timeout.
func rebuildCommand(source func(l *ledger.Ledger, body []byte) membership.Rebuild) command {
	return func(s *server, r *http.Request) (any, error) {
		body, err := io.ReadAll(io.LimitReader(r.Body, report.MaxBackup))
		if err != nil {
			return nil, err
		}

		n, err := s.gate.Wait(r.Context())
		if err != nil {
			return nil, err
		}

		rebuild := source(n.ledger, body)
		if strings.HasSuffix(r.URL.Path, "/rehearse") {
			return n.recovery.DryRun(r.Context(), rebuild)
		}

		return n.recovery.Run(r.Context(), rebuild, r.URL.Query().Has("force"))
	}
}

func fromHosts(l *ledger.Ledger, _ []byte) membership.Rebuild { return l.Recover }

func fromBackup(l *ledger.Ledger, backup []byte) membership.Rebuild {
	return func(ctx context.Context, guard ledger.Guard) (ledger.Report, error) {
		return l.Restore(ctx, bytes.NewReader(backup), guard)
	}
}

func (s *server) serveBackup(w http.ResponseWriter, r *http.Request) {
	n, err := s.gate.Wait(r.Context())
	if err != nil {
		encodeError(w, err)
		return
	}

	var backup bytes.Buffer
	if err := n.ledger.Backup(r.Context(), &backup); err != nil {
		encodeError(w, err)
		return
	}

	w.Header().Set("Content-Type", "application/json")
	_, _ = backup.WriteTo(w)
}

func encodeReport(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v)
}

// onComponent wraps fn so that it waits for an instance, and runs on the component that part selects.
func onComponent[Part, Req, Resp any](part func(*instance) Part, fn func(Part, context.Context, Req) (Resp, error)) func(*server, context.Context, Req) (Resp, error) {
	return func(s *server, ctx context.Context, req Req) (Resp, error) {
		n, err := s.gate.Wait(ctx)
		if err != nil {
			var none Resp
			return none, err
		}

		return fn(part(n), ctx, req)
	}
}

// exclusive wraps a command that stops the instance, so that such commands run one at a time. The last steps of a
// canceled command may still be running when the user repeats it.
func exclusive[Req, Resp any](fn func(*server, context.Context, Req) (Resp, error)) func(*server, context.Context, Req) (Resp, error) {
	return func(s *server, ctx context.Context, req Req) (Resp, error) {
		select {
		case s.commandLock <- struct{}{}:
			defer func() { <-s.commandLock }()
		case <-ctx.Done():
			var none Resp
			return none, errors.New("another command is still changing this host; try again when it has finished")
		}

		return fn(s, ctx, req)
	}
}

// readyTimeout is how long a command waits for the next instance.
const readyTimeout = 30 * time.Second

// awaitNext waits until a stopped instance has been replaced, or until the host has left its cluster. It ignores the
// cancellation of ctx, so that the next exclusive command does not get the stopped instance.
func (s *server) awaitNext(ctx context.Context, stopped *instance) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), readyTimeout)
	defer cancel()

	if err := s.gate.WaitNext(ctx, stopped); !errors.Is(err, membership.ErrLeft) {
		return err
	}

	return nil
}
