//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

var appNetwork = []string{"--subnet", "10.32.0.0/16"}

// installPlain installs a plugin with Docker's own commands, and gives it no key.
func installPlain(t *testing.T, h *lab.Host, ref string, settings ...string) {
	t.Helper()

	lab.Must(t)("", h.InstallPlugin(t.Context(), ref, settings...))
	lab.Must(t)("", linkBinary(t.Context(), h))
}

// connectionsFrom lets a host try to enter the network of db, and returns how many of three connections to an unpublished
// port succeed.
func connectionsFrom(t *testing.T, h *lab.Host, db *box) (count int) {
	t.Helper()

	if _, err := createNetwork(t.Context(), h, "app", appNetwork...); err != nil {
		t.Logf("%s cannot create the network: %v", h.Name, err)
		return 0
	}

	client := run(t, h, "client", "app")
	for range 3 {
		if allowed(client, db.ip4, "tcp:7000").run(t.Context()) == nil {
			count++
		}
	}

	removeBoxes(t, client)
	lab.Must(t)("", removeNetwork(h, "app"))

	return count
}

func wantRefused(t *testing.T, h *lab.Host, db *box) {
	t.Helper()

	if count := connectionsFrom(t, h, db); count > 0 {
		t.Fatalf("%s is not a member, but has opened %d connections", h.Name, count)
	}

	members, err := membersOf(t.Context(), db.host)
	if err != nil || slices.ContainsFunc(members, func(m member) bool { return m.Info.Name == h.Name && m.State != "left" }) {
		t.Fatalf("the members must not include %s: %v, %v", h.Name, members, err)
	}
}

func (s *site) wantAdmitted(t *testing.T, h *lab.Host, db *box) {
	t.Helper()

	s.createNetwork(t, "app", appNetwork, h)
	checkAttempts(t, allowed(run(t, h, "client", "app"), db.ip4, "tcp:7000"))
}

// TestGeneratedKey checks that a plugin without settings admits only the machines that it has invited.
func TestGeneratedKey(t *testing.T) {
	t.Parallel()

	s := &site{Lab: lab.New(t, lab.Config{Hosts: 3})}
	s.ref = lab.Must(t)(s.StorePlugin(pluginDir(t)))
	one, two, three := s.Host(1), s.Host(2), s.Host(3)

	installPlain(t, one, s.ref)
	s.createNetwork(t, "app", appNetwork, one)
	db := run(t, one, "db", "app")
	sh(t, one, "isthmus status")

	runParts(t, []part{
		{"join-without-key", func(t *testing.T) {
			installPlain(t, two, s.ref, "JOIN=host1")
			awaitProblem(t, two, problem.KeyNeeded, "isthmus invite")
			wantRefused(t, two, db)
		}},
		{"invited", func(t *testing.T) {
			inviteHost(t, one, two, true, "host2 has joined")
			s.wantAdmitted(t, two, db)
		}},
		{"invited-without-settings", func(t *testing.T) {
			installPlain(t, three, s.ref)
			awaitPrints(t, three, "isthmus status --json", `"ready": true`)
			inviteHost(t, one, three, true, "host3 has joined")
			sh(t, three, "isthmus uninstall --yes --delete-key")
		}},
		{"join-with-own-key", func(t *testing.T) {
			installPlain(t, three, s.ref)
			awaitPrints(t, three, "isthmus status --json", `"ready": true`)
			setPlugin(t, three, "JOIN=host1")

			p := awaitProblem(t, three, problem.KeyDiffers, "save the output as /etc/isthmus.key")
			wantRefused(t, three, db)

			lab.Must(t)("", three.WriteFile("/etc/isthmus.key", sh(t, one, "isthmus invite --key"), 0o600))
			lab.Must(t)("", runRemedy(t.Context(), p.Remedy, "docker plugin disable", three))
			s.wantAdmitted(t, three, db)
		}},
		{"key-stays-secret", func(t *testing.T) {
			key := sh(t, one, "isthmus invite --key")
			output := sh(t, one, `isthmus backup /root/backup.json; isthmus doctor --bundle /root/bundle.tar.gz || true
				cat /root/backup.json; tar -xzOf /root/bundle.tar.gz; docker plugin inspect isthmus`)

			if strings.Contains(one.Logs()+output, key) {
				t.Error("the logs, the backup, the support bundle or the settings contain the key")
			}
		}},
	})
}

// TestKeylessUpgrade upgrades a cluster of the previous release that has no key, and gives it one while a member is offline.
func TestKeylessUpgrade(t *testing.T) {
	t.Parallel()

	s := withoutIsthmus(t, lab.Config{Hosts: 4})
	old := lab.Must(t)(s.StorePluginAs(builtRelease(t, previousRelease), previousRelease))
	one, two, three, stranger := s.Host(1), s.Host(2), s.Host(3), s.Host(4)
	members := []*lab.Host{one, two, three}

	// The failed upgrade generates a key for the only member, and must not leave that key behind.
	installPlain(t, one, old)
	s.createNetwork(t, "first", []string{"--subnet", "10.33.0.0/16"}, one)
	failsAfterMigration(t, one, "0.9.0", 1)

	installPlain(t, two, old, "JOIN=host1", "CLUSTER_KEY=none")
	installPlain(t, three, old, "JOIN=host1")

	// The previous release admits any machine, so these containers prove that a stranger's attempt can succeed.
	var boxes []*box
	for _, h := range members {
		s.createNetwork(t, "app", appNetwork, h)
		boxes = append(boxes, run(t, h, "on-"+h.Name, "app"))
	}

	db := boxes[0]
	checkAttempts(t, allowed(boxes[1], db.ip4, "tcp:7000"), allowed(boxes[2], db.ip4, "tcp:7000"))

	streams := map[*box]*session{
		boxes[1]: boxes[1].begin(t, "sh", "-c", "echo $$ >/stream.pid; exec box stream --over tcp --interval 20ms "+db.ip4),
		boxes[2]: boxes[2].begin(t, "sh", "-c", "echo $$ >/stream.pid; exec box stream --over udp --interval 20ms "+db.ip4),
	}

	startsContainer := func(t *testing.T, h *lab.Host) {
		b := run(t, h, "new", "app")
		checkAttempts(t, allowed(b, boxes[h.Index%len(boxes)].ip4, "tcp:7000"))
		removeBoxes(t, b)
	}

	var parts []part
	for _, h := range members {
		parts = append(parts, part{"upgrade-" + h.Name, func(t *testing.T) {
			sh(t, h, "isthmus status --json >/root/before.json || true; /root/isthmus setup")
			s.awaitMembers(t, 3, members...)
			startsContainer(t, h)

			awaitPrints(t, h, "isthmus status --baseline /root/before.json", string(problem.ClusterKeyless), "status=0")
			runScript(t, h, "isthmus status", "", false, string(problem.ClusterKeyless))
		}})
	}

	runParts(t, append(parts, []part{
		{"closed", func(t *testing.T) {
			installPlain(t, stranger, old, "JOIN=host1,host2,host3")
			awaitProblem(t, one, problem.KeyUnknown, stranger.IP().String())
			wantRefused(t, stranger, db)
			runScript(t, one, "isthmus invite", "", false, "isthmus key rotate")
		}},
		{"first-key", func(t *testing.T) {
			docker(t, three, "plugin", "disable", "-f", driverName)
			s.awaitMembers(t, 2, one, two)

			p := awaitProblem(t, two, problem.ClusterKeyless)
			lab.Must(t)("", runRemedy(t.Context(), p.Remedy, "isthmus key rotate", two))
			docker(t, three, "plugin", "enable", driverName)

			key := sh(t, two, "isthmus invite --key")
			for _, h := range members {
				awaitPrints(t, h, fmt.Sprintf(`[ "$(isthmus invite --key)" = '%s' ] && isthmus status --json || true`, key), `"encrypted": true`)
			}

			s.awaitMembers(t, 3, members...)
			startsContainer(t, three)
			wantRefused(t, stranger, db)
		}},
		{"invited", func(t *testing.T) {
			docker(t, stranger, "plugin", "rm", "-f", driverName)
			inviteHost(t, one, stranger, true, "host4 has joined")
			s.wantAdmitted(t, stranger, db)
		}},
	}...))

	for from, stream := range streams {
		from.must(t, "sh", "-c", "kill -INT $(cat /stream.pid)")
		stream.lossless(t, 100, time.Minute)
	}
}
