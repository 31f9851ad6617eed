package plugin

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"time"

	"github.com/isthmus-net/isthmus/plugin/report"
)

// addAPI registers the handlers for the command-line API.
func (s *server) addAPI(mux *http.ServeMux) {
	s.addReports(mux)
	s.addRecoveryHandlers(mux)
	s.addRotation(mux)
	mux.HandleFunc("POST "+report.Path+"node/rm", post(s, 60*time.Second, withInstance((*instance).remove)))
	mux.HandleFunc("POST "+report.Path+"networks/forget", post(s, 30*time.Second, withInstance((*instance).forget)))
	mux.HandleFunc("POST "+report.Path+"leave", post(s, report.LeaveTimeout, exclusive((*server).leave)))
	mux.HandleFunc("POST "+report.Path+"reset", post(s, 80*time.Second, exclusive((*server).reset)))
	mux.HandleFunc("POST "+report.Path+"adopt", post(s, 30*time.Second, exclusive((*server).adopt)))
	mux.HandleFunc("POST "+report.Path+"trace", post(s, 15*time.Second, withInstance(func(n *instance, ctx context.Context, req report.TraceRequest) (report.Trace, error) {
		return n.tracer.Trace(ctx, req)
	})))
	mux.Handle(report.Path+"page/", http.StripPrefix(report.Path+"page", s.statusPage()))
}

// post returns an HTTP handler for a POST request. The handler decodes the JSON body, calls fn with the given timeout,
// and encodes the result.
func post[Req, Resp any](s *server, timeout time.Duration, fn func(*server, context.Context, Req) (Resp, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), timeout)
		defer cancel()
		body, err := io.ReadAll(io.LimitReader(r.Body, maxBody))
		var req *Req
		if err == nil {
			req, err = decode[Req](body)
		}
		var resp Resp
		if err == nil {
			resp, err = fn(s, ctx, *req)
		}
		if err != nil {
			s.log.WithField("request", r.URL.Path).WithError(err).Warn("API request failed")
			encodeError(w, err)
			return
		}
		encodeReport(w, resp)
	}
}

func encodeReport(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v)
}

// withInstance wraps fn so that it waits for an instance before it runs.
func withInstance[Req, Resp any](fn func(*instance, context.Context, Req) (Resp, error)) func(*server, context.Context, Req) (Resp, error) {
	return func(s *server, ctx context.Context, req Req) (Resp, error) {
		n, err := s.gate.Wait(ctx)
		if err != nil {
			var none Resp
			return none, err
		}
		return fn(n, ctx, req)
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

	if err := s.gate.WaitNext(ctx, stopped); !errors.Is(err, errLeft) {
		return err
	}

	return nil
}
