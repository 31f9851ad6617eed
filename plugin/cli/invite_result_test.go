package cli

import (
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// startingPlugin returns the socket of a plugin whose first status and first test of the ports are inconclusive.
func startingPlugin(t *testing.T, p problem.Problem) string {
	mux := http.NewServeMux()
	for name, answers := range map[string][2]any{
		"status":      {report.Status{}, report.Status{Ready: true, Problems: []problem.Problem{p}}},
		"ports/check": {report.PortCheck{Pending: true}, report.PortCheck{Findings: []string{"The tunnel is open."}}},
	} {
		var next atomic.Int32
		mux.HandleFunc(report.Path+name, func(w http.ResponseWriter, _ *http.Request) { json.NewEncoder(w).Encode(answers[next.Swap(1)]) })
	}

	return servePlugin(t, mux)
}

func servePlugin(t *testing.T, mux *http.ServeMux) string {
	socket := filepath.Join(t.TempDir(), "s")

	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })

	go http.Serve(listener, mux)

	return socket
}

// TestInvitationStopsBeforeBan checks that the repeated tests of an invitation lose fewer than five datagrams.
func TestInvitationStopsBeforeBan(t *testing.T) {
	for lostPerTest, want := range map[int]int32{1: 3, 2: 2, 3: 1} {
		var tests atomic.Int32

		mux := http.NewServeMux()
		mux.HandleFunc(report.Path+"status", func(w http.ResponseWriter, _ *http.Request) { json.NewEncoder(w).Encode(report.Status{Ready: true}) })
		mux.HandleFunc(report.Path+"ports/check", func(w http.ResponseWriter, _ *http.Request) {
			tests.Add(1)
			json.NewEncoder(w).Encode(report.PortCheck{Warnings: []problem.Problem{{Code: problem.TunnelCut}}, Lost: lostPerTest})
		})

		err := Program{}.Run(t.Context(), io.Discard, "--socket", servePlugin(t, mux), "invite-result", "192.0.2.1:7950")
		if err != nil || tests.Load() != want {
			t.Errorf("%d lost datagrams in each test: %d tests, want %d: %v", lostPerTest, tests.Load(), want, err)
		}
	}
}

// TestSandboxStep checks that invitations and install print inaccessible sandboxes, but no other problems.
func TestSandboxStep(t *testing.T) {
	for code, isPrinted := range map[problem.Code]bool{problem.SandboxesUnshared: true, problem.SandboxesElsewhere: true, problem.HostOff: false} {
		p := problem.Problem{Code: code, Cause: "The cause.", Remedy: "The remedy."}
		socket := startingPlugin(t, p)

		var invited, installed strings.Builder

		err := Program{}.Run(t.Context(), &invited, "--socket", socket, "invite-result", "192.0.2.1:7950")
		if errors.Is(err, ErrUnhealthy) != isPrinted || !strings.Contains(invited.String(), "The tunnel is open.") {
			t.Errorf("%s: %v\n%s", code, err, &invited)
		}

		i := installation{Problems: sandboxProblems(t.Context(), &console{socket: socket})}
		i.render(&installed)

		for _, out := range []string{invited.String(), installed.String()} {
			if strings.Contains(out, p.Remedy) != isPrinted {
				t.Errorf("%s: unexpected output:\n%s", code, out)
			}
		}
	}
}
