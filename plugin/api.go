package plugin

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"time"

	"github.com/isthmus-net/isthmus/plugin/report"
)

// addAPI registers the handlers for the command-line API. Most handlers are registered in the file that implements
// them.
func (s *server) addAPI(mux *http.ServeMux) {
	s.addReports(mux)
	s.addLeaveHandlers(mux)
	s.addRecoveryHandlers(mux)
	s.addRotation(mux)
	mux.HandleFunc("POST "+report.Path+"adopt", post(s, 15*time.Second, withInstance((*instance).adopt)))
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
