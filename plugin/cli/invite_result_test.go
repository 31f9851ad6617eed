package cli

import (
	"encoding/json"
	"errors"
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
	socket := filepath.Join(t.TempDir(), "s")

	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })

	mux := http.NewServeMux()
	for name, answers := range map[string][2]any{
		"status":      {report.Status{}, report.Status{Ready: true, Problems: []problem.Problem{p}}},
		"ports/check": {report.PortCheck{Pending: true}, report.PortCheck{Findings: []string{"The tunnel is open."}}},
	} {
		var next atomic.Int32
		mux.HandleFunc(report.Path+name, func(w http.ResponseWriter, _ *http.Request) { json.NewEncoder(w).Encode(answers[next.Swap(1)]) })
	}

	go http.Serve(listener, mux)

	return socket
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
