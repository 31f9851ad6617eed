package plugin

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"time"

	"github.com/isthmus-net/isthmus/plugin/report"
)

// addAPI registers the API of the command line.
func (s *server) addAPI(mux *http.ServeMux) {
	s.addReports(mux)
	mux.HandleFunc("POST "+report.Path+"networks/forget", post(s, 30*time.Second, withInstance((*instance).forget)))
	mux.HandleFunc("POST "+report.Path+"trace", post(s, 15*time.Second, withInstance(func(n *instance, ctx context.Context, req report.TraceRequest) (report.Trace, error) {
		return n.tracer.Trace(ctx, req)
	})))
	mux.HandleFunc("POST "+report.Path+"reset", post(s, 80*time.Second, (*server).reset))
	mux.Handle(report.Path+"page/", http.StripPrefix(report.Path+"page", s.statusPage()))
	s.addMembership(mux)
}

// addMembership registers the part of it that changes the members of the cluster.
func (s *server) addMembership(mux *http.ServeMux) {
	mux.HandleFunc("POST "+report.Path+"node/rm", post(s, 60*time.Second, withInstance((*instance).remove)))
	mux.HandleFunc("POST "+report.Path+"leave", post(s, 60*time.Second, withInstance((*instance).leave)))
	mux.HandleFunc("POST "+report.Path+"key/rotate", post(s, 30*time.Second, (*server).rotate))
	mux.HandleFunc("POST "+report.Path+"adopt", post(s, 15*time.Second, withInstance((*instance).adopt)))
	s.addRescue(mux, "recover", func(n *instance, _ []byte) rescue { return n.ledger.Recover })
	s.addRescue(mux, "restore", (*instance).restore)
	mux.HandleFunc("GET "+report.Path+"backup", func(w http.ResponseWriter, r *http.Request) {
		n, err := s.gate.Wait(r.Context())
		var b bytes.Buffer
		if err == nil {
			err = n.ledger.Backup(r.Context(), &b)
		}
		if err != nil {
			encodeError(w, err)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_, _ = b.WriteTo(w)
	})
}

// addRescue registers a request that makes a new registry, and its rehearsal. They take as long as the registry needs, which may be
// large: what they wait for has bounds of its own.
func (s *server) addRescue(mux *http.ServeMux, name string, of func(n *instance, body []byte) rescue) {
	handle := func(path string, fn func(*instance, *http.Request, rescue) (any, error)) {
		mux.HandleFunc("POST "+report.Path+path, func(w http.ResponseWriter, r *http.Request) {
			var n *instance
			var done any
			body, err := io.ReadAll(io.LimitReader(r.Body, report.MaxBackup))
			if err == nil {
				n, err = s.gate.Wait(r.Context())
			}
			if err == nil {
				done, err = fn(n, r, of(n, body))
			}
			if err != nil {
				s.log.WithField("request", r.URL.Path).WithError(err).Warn("request refused")
				encodeError(w, err)
				return
			}
			encodeReport(w, done)
		})
	}
	handle(name, func(n *instance, r *http.Request, do rescue) (any, error) {
		return n.rescue(r.Context(), do, r.URL.Query().Has("force"))
	})
	handle(name+"/rehearse", func(n *instance, r *http.Request, do rescue) (any, error) { return n.rehearse(r.Context(), do) })
}

// post makes the handler of a request that changes something.
func post[Req, Resp any](s *server, bound time.Duration, fn func(*server, context.Context, Req) (Resp, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), bound)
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
			s.log.WithField("request", r.URL.Path).WithError(err).Warn("request refused")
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

// withInstance has fn wait for an instance.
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
