//go:build e2e

package e2e

import (
	"io"
	"log"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/http/httputil"
	"strings"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// interruption describes when a script interrupts isthmus setup. Its steps are its requests that fetch or change the plugin.
type interruption struct {
	step    int
	isAfter bool   // after Docker has completed the step; otherwise, while Docker is working on it
	script  string // $pid is the command
}

// interruptSetup runs isthmus setup through a proxy for Docker's socket, which runs the script. It returns the output, and
// the request at which the script has run, or "" if the command had fewer steps.
func interruptSetup(t *testing.T, h *lab.Host, arguments string, at interruption) (out, request string) {
	var mu sync.Mutex
	steps := 0

	engine := &httputil.ReverseProxy{
		Transport:     h.Client().Transport,
		FlushInterval: -1,
		ErrorLog:      log.New(io.Discard, "", 0), // Each signal cancels a request.
		Rewrite:       func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "http", "docker" },
	}

	interrupt := func() { h.Exec(t.Context(), "sh", "-c", "pid=$(cat /run/setup.pid); "+at.script) }

	proxy := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// Without its version, the engine accepts each request at the first attempt.
		_, path, _ := strings.Cut(r.URL.Path[1:], "/")
		r.URL.Path = "/" + path

		isStep := r.Method != http.MethodGet || path == "plugins/privileges"

		mu.Lock()
		if isStep {
			steps++
		}
		isChosen := isStep && steps == at.step
		if isChosen {
			request = r.URL.Path
		}
		mu.Unlock()

		switch {
		case isChosen && at.isAfter:
			response := httptest.NewRecorder()
			engine.ServeHTTP(response, r)
			interrupt()

			maps.Copy(w.Header(), response.Header())
			w.WriteHeader(response.Code)
			w.Write(response.Body.Bytes())
		case isChosen:
			trace := &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { go interrupt() }}
			engine.ServeHTTP(w, r.WithContext(httptrace.WithClientTrace(r.Context(), trace)))
		default:
			engine.ServeHTTP(w, r)
		}
	})}

	listener, err := net.Listen("unix", h.Path("/run/proxy.sock"))
	if err != nil {
		t.Fatal(err)
	}

	go proxy.Serve(listener)
	defer proxy.Close()

	printed, _ := h.Command(t.Context(), "sh", "-c", "echo $$ >/run/setup.pid; DOCKER_HOST=unix:///run/proxy.sock exec /root/isthmus setup "+arguments).CombinedOutput()

	mu.Lock()
	defer mu.Unlock()

	t.Logf("%+v, %s:\n%s", at, request, printed)

	return string(printed), request
}

// atEachStep kills isthmus setup during and after each of its steps. It calls prepare before each run, and check after it.
func atEachStep(t *testing.T, h *lab.Host, arguments string, wantSteps int, prepare, check func()) {
	for step := 1; step <= wantSteps; step++ {
		for _, isAfter := range []bool{false, true} {
			prepare()

			out, request := interruptSetup(t, h, arguments, interruption{step, isAfter, "kill -KILL $pid"})
			if request == "" {
				t.Fatalf("the command has only %d steps", step-1)
			}

			hasNetworks := sh(t, h, "docker network ls -q -f driver="+driverName) != ""
			isDisabled := strings.Contains(sh(t, h, "docker plugin ls"), "false")
			if hasNetworks && isDisabled && !strings.Contains(out, "stays disabled until you repeat the command") {
				t.Errorf("the plugin is disabled after %s, but the command has not said so", request)
			}

			check()
		}
	}
}

// delayRunc delays the creation of each container, as on an overloaded host. /run/creating shows that a creation has begun.
const delayRunc = `
	runc=$(command -v runc)
	cp $runc /root/runc
	printf '%s\n' '#!/bin/sh' 'case " $* " in *" create "*) touch /run/creating; sleep 3 ;; esac' 'exec /root/runc "$@"' >/root/slow-runc
	chmod +x /root/slow-runc
	mount --bind /root/slow-runc $runc`

// TestSetupInterrupted kills isthmus setup at each step of an installation, an upgrade and a rollback, and then repeats it.
func TestSetupInterrupted(t *testing.T) {
	t.Parallel()

	s := withoutIsthmus(t, lab.Config{Hosts: 2, Engine: selectedEngine("")})
	h := s.Host(1)

	var boxes []*box
	newer := func() { sh(t, h, "echo newer >>/root/isthmus") }

	runParts(t, []part{
		{"install", func(t *testing.T) { // The steps are privileges, pull, set and enable.
			atEachStep(t, h, "LOG_LEVEL=debug", 4, func() {}, func() {
				wantUnchanged(t, h, "cat /etc/isthmus.key", func() { runScript(t, h, "/root/isthmus setup LOG_LEVEL=debug", "", true) })
				awaitPrints(t, h, describePlugin+"; isthmus status", " LOG_LEVEL=debug ", "control plane: on", "All is well")
				sh(t, h, "isthmus uninstall --yes --delete-key")
			})
		}},
		{"slow-start", func(t *testing.T) {
			sh(t, h, delayRunc)
			interruptSetup(t, h, "LOG_LEVEL=debug", interruption{4, false, "until [ -e /run/creating ]; do sleep 0.1; done; kill -KILL $pid"})

			runScript(t, h, "/root/isthmus setup LOG_LEVEL=debug", "", true, "is running")
			sh(t, h, "umount -l $(command -v runc); isthmus uninstall --yes --delete-key")
		}},
		{"upgrade", func(t *testing.T) { // The steps are privileges, disable, upgrade and enable.
			boxes = s.setUpPair(t, "docker.source=/run")
			before := sh(t, h, describePlugin)

			keepsConnection(t, boxes, func() {
				atEachStep(t, h, "", 4, newer, func() {
					runScript(t, h, "/root/isthmus setup && cmp /root/isthmus /run/docker/isthmus; "+describePlugin, "", true, before, "is running")
				})
			})
		}},
		{"rollback", func(t *testing.T) { // The steps are privileges, disable, set, upgrade and enable, twice.
			const describe = describePlugin + "; " + describeFiles
			before := sh(t, h, describe)

			keepsConnection(t, boxes, func() {
				atEachStep(t, h, "GOSSIP_PORT=0", 10, newer, func() {
					runScript(t, h, "/root/isthmus setup GOSSIP_PORT=0", "", false, "is running with its previous settings")
					runScript(t, h, describe, "", true, before)
				})
			})
		}},
		{"registry-address", func(t *testing.T) {
			newer()
			sh(t, h, "box serve --http 1023 </dev/null >/dev/null 2>&1 &")
			awaitPrints(t, h, "ss -Hltn", ":1023")
			interruptSetup(t, h, "", interruption{1, true, `ss -Hltnp | awk "/pid=$pid,/ { print \$4 }" >/root/addresses`})

			if got := sh(t, h, "cat /root/addresses"); got != "127.0.0.1:1022" {
				t.Errorf("the command listens on %q, want the next free privileged port of the loopback address", got)
			}
		}},
		{"other-files", func(t *testing.T) {
			const tamper = "cd /var/lib/docker/plugins/*/rootfs && echo other >>isthmus"

			wantUnchanged(t, h, describeFiles, func() {
				newer()

				out, _ := interruptSetup(t, h, "", interruption{3, true, tamper})
				if !strings.Contains(out, "differs from the plugin") || strings.Count(out, "Starting the plugin") != 1 {
					t.Error("the command must start only the previous plugin")
				}
			})
		}},
		{"other-signals", func(t *testing.T) {
			for _, signal := range []string{"HUP", "INT", "TERM"} {
				newer()

				if out, _ := interruptSetup(t, h, "", interruption{2, true, "kill -" + signal + " $pid"}); !strings.Contains(out, "is running") {
					t.Errorf("the command has not completed after SIG%s", signal)
				}
			}

			newer()
			sh(t, h, "/root/isthmus setup | true; cmp /root/isthmus /run/docker/isthmus")
			s.awaitHealthy(t)
		}},
	})
}
