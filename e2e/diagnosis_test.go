//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestDiagnosis checks the reports that depend on how a real engine behaves. The engine of host2 uses iptables-legacy.
func TestDiagnosis(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2, Legacy: 2}, "METRICS=127.0.0.1:7951")
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24", "-o", "gateway=docker"})
	runAllParts(t, []part{
		s.part("untagged-driver", untaggedDriver),
		s.part("local-bridge", localBridge),
		s.part("trace-from-host", traceFromHost),
		s.part("removed-network", removedNetworkOnPage),
		s.part("log-levels", logLevels),
		{"ruleset-flushed", func(t *testing.T) { masqueradeLost(t, s, s.Host(1), "nft flush ruleset") }},
		{"legacy-flushed", func(t *testing.T) { masqueradeLost(t, s, s.Host(2), "iptables -t nat -F") }},
		s.part("masquerade-not-expected", masqueradeNotExpected),
		s.part("firewalld", masqueradeWithFirewalld),
	})
}

// untaggedDriver checks that the manual quotes the engine's errors for a driver name without its tag.
func untaggedDriver(t *testing.T, s *site) {
	manual, err := os.ReadFile("../docs/troubleshooting.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, flags := range []string{"-d isthmus --ipam-driver " + driverName, "-d " + driverName + " --ipam-driver isthmus"} {
		out := lab.Must(t)(s.Host(1).Exec(t.Context(), "sh", "-c", "! docker network create "+flags+" untagged 2>&1"))
		message := strings.TrimSpace(strings.TrimPrefix(out, "Error response from daemon: "))
		if !strings.Contains(string(manual), "`"+message+"`") {
			t.Errorf("%s: the manual lacks the error %s", flags, message)
		}
	}
}

// localBridge checks that a network created without -d works, causes a notice, and leaves the exit status at 0.
func localBridge(t *testing.T, s *site) {
	const notice = "isthmus only assigns the addresses of oops"
	h := s.Host(1)
	docker(t, h, "network", "create", "--ipam-driver", driverName, "--subnet", "10.65.0.0/24", "oops")
	b := run(t, h, "local", "oops")
	b.must(t, "ping", "-c", "1", "-W", "5", "10.65.0.1")
	eventually(t, 30*time.Second, func() error {
		out, err := h.Exec(t.Context(), "isthmus", "status")
		if err == nil && !(strings.Contains(out, notice) && strings.Contains(h.Logs(), notice)) {
			err = errors.New("the status or the log lacks the notice:\n" + out)
		}
		return err
	})
	removeBoxes(t, b)
	s.removeNetwork(t, "oops", h)
	awaitStatusText(t, h, false, []string{notice})
}

// traceFromHost traces from a host, whose own interface has a larger MTU than the overlay.
func traceFromHost(t *testing.T, s *site) {
	s.createNetwork(t, "distributed", []string{"--subnet", "10.66.0.0/24", "-o", "gateway=distributed"})
	defer removeBoxes(t, run(t, s.Host(1), "api", "distributed"))
	for _, from := range s.Hosts() {
		eventually(t, 20*time.Second, func() error {
			w, err := trace(t, s.Host(1), from.Name, "api")
			if err == nil && !w.Well {
				err = fmt.Errorf("trace %s api: %+v", from.Name, w)
			}
			return err
		})
	}
}

func removedNetworkOnPage(t *testing.T, s *site) {
	s.removeNetwork(t, "distributed")
	eventually(t, 30*time.Second, func() error {
		var page struct {
			Networks []struct {
				Subnets string
				Removed bool
			}
		}
		out, err := s.Host(1).Exec(t.Context(), "box", "get", "http://127.0.0.1:7951/status.json")
		if err = errors.Join(err, decode(out, &page)); err != nil {
			return err
		}
		if got := fmt.Sprint(page.Networks); got != "[{10.64.0.0/24 false} {10.66.0.0/24 true}]" {
			return errors.New("the page has the networks " + got)
		}
		return nil
	})
}

// logLevels compares the level that dockerd gives each line of the plugin with the level in that line.
func logLevels(t *testing.T, s *site) {
	seen := map[string]bool{}
	for _, m := range regexp.MustCompile(`level=(\w+) msg="time=\S+ level=(\w+) .* plugin=`).FindAllStringSubmatch(s.Host(1).Logs(), -1) {
		outer, inner := m[1], m[2]
		if seen[inner] = true; (outer == "error") != (inner == "error") {
			t.Fatalf("dockerd logged %s", m[0])
		}
	}
	if !seen["info"] || !seen["warning"] {
		t.Errorf("the plugin logged only the levels %v", seen)
	}
}

// masqueradeLost removes Docker's NAT rules with a command, checks the diagnosis, and applies the remedy.
func masqueradeLost(t *testing.T, s *site, h *lab.Host, flush string) {
	// The other host has no route to the container's address on docker_gwbridge, so it stands for an external network.
	external := s.Host(3 - h.Index).IP().String()
	b := run(t, h, "outbound", "app", "--restart", "always")
	defer removeBoxes(t, b)
	ping := func() error {
		_, err := b.exec(t.Context(), "ping", "-c", "1", "-W", "1", external)
		return err
	}
	eventually(t, 10*time.Second, ping)
	noMasqueradeProblem(t, s, h)

	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", flush))
	if ping() == nil {
		t.Fatal("the container still has outbound traffic")
	}
	eventually(t, 30*time.Second, func() error { // The plugin examines a healthy host every 15 s.
		_, err := findProblem(t.Context(), h, problem.MasqueradeMissing, "docker_gwbridge", "`systemctl restart docker`")
		return err
	})
	if out := lab.Must(t)(isthmus(t.Context(), h, "doctor")); !strings.Contains(out, "[masquerade-missing]") {
		t.Errorf("doctor reports:\n%s", out)
	}
	router := strings.Fields(lab.Must(t)(h.Exec(t.Context(), "ip", "route", "show", "default")))[2] // the lab's switch
	awaitConclusion(t, h, []string{"--probe", b.name, router}, problem.MasqueradeMissing)

	restartEngineWith(t, h, "true")
	eventually(t, time.Minute, ping)
	noMasqueradeProblem(t, s, h)
}

// masqueradeNotExpected checks hosts on which docker_gwbridge has no masquerade rule, and needs none.
func masqueradeNotExpected(t *testing.T, s *site) {
	h := s.Host(1)
	lab.Must(t)(h.Exec(t.Context(), "nft", "flush", "ruleset"))
	noMasqueradeProblem(t, s, h) // No container uses the bridge.

	restartEngineWith(t, h, `cp /etc/docker/daemon.json /root; sed -i 's/^{/{"iptables": false, /' /etc/docker/daemon.json`)
	b := run(t, h, "without-iptables", "app")
	noMasqueradeProblem(t, s, h)
	removeBoxes(t, b)

	restartEngineWith(t, h, "cp /root/daemon.json /etc/docker")
	s.removeNetwork(t, "docker_gwbridge", h)
	docker(t, h, "network", "create", "-o", "com.docker.network.bridge.name=docker_gwbridge",
		"-o", "com.docker.network.bridge.enable_ip_masquerade=false", "docker_gwbridge")
	run(t, h, "without-masquerade", "app")
	noMasqueradeProblem(t, s, h)
}

// masqueradeWithFirewalld checks that the rule is found if Docker writes it through firewalld, also after a reload.
func masqueradeWithFirewalld(t *testing.T, s *site) {
	h := s.Host(2)
	s.startFirewalld(t, h)
	run(t, h, "behind-firewalld", "app")
	noMasqueradeProblem(t, s, h)
	lab.Must(t)(h.Exec(t.Context(), "firewall-cmd", "--reload"))
	noMasqueradeProblem(t, s, h)
}

// noMasqueradeProblem checks that doctor does not report a missing masquerade rule. Doctor examines the host
// immediately and includes the plugin's problems.
func noMasqueradeProblem(t *testing.T, s *site, h *lab.Host) {
	t.Helper()
	eventually(t, 10*time.Second, func() error {
		found, err := (&doctorLab{s, h}).findings(t.Context())
		for _, f := range found {
			if f.Code == string(problem.MasqueradeMissing) {
				return fmt.Errorf("doctor reports %+v", f)
			}
		}
		return err
	})
}

// restartEngineWith runs a script while the engine is stopped.
func restartEngineWith(t *testing.T, h *lab.Host, script string) {
	t.Helper()
	if err := h.StopEngine(t.Context()); err != nil {
		t.Fatal(err)
	}
	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", script))
	if err := h.StartEngine(t.Context()); err != nil {
		t.Fatal(err)
	}
}
