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

// ledgerProject has a client that writes to whichever database answers, and prints each row that was committed.
const ledgerProject = `
services:
  db:
    image: postgres:17-alpine
    restart: always
    environment: [POSTGRES_PASSWORD=secret]
    healthcheck: {test: pg_isready -h 127.0.0.1 -U postgres, interval: 2s, start_period: 2m}
    volumes: ["db:/var/lib/postgresql/data"]
    stop_grace_period: 1s
  client:
    image: postgres:17-alpine
    restart: always
    environment: [PGHOST=db, PGUSER=postgres, PGPASSWORD=secret, PGCONNECT_TIMEOUT=2]
    stop_signal: KILL
    command:
      - sh
      - -c
      - |
        while usleep 200000; do
          row=$$(cat /proc/sys/kernel/random/uuid)
          timeout 10 psql -qc "CREATE TABLE IF NOT EXISTS entries (id text); INSERT INTO entries VALUES ('$$row')" 2>/dev/null && echo $$row
        done
volumes:
  db:
networks:
  default:
    driver: isthmus:latest
    ipam: {driver: "isthmus:latest", config: [{subnet: 10.63.0.0/24}]}
`

// TestCopiedDatabase starts one PostgreSQL project unchanged on three hosts. Every row must reach the first database.
func TestCopiedDatabase(t *testing.T) {
	t.Parallel()

	const (
		compose = "cd /srv/ledger; docker compose "
		query   = "docker exec -e PGPASSWORD=secret ledger-db-1 psql -h 127.0.0.1 -U postgres -Atc "
	)

	s := newSite(t, lab.Config{Hosts: 3, Engine: selectedEngine(policyEngine)})
	first, copies := s.Host(1), s.Hosts()[1:]

	committed := func(t *testing.T, h *lab.Host) []string {
		return strings.Fields(sh(t, h, "docker logs ledger-client-1 2>/dev/null"))
	}

	verify := func(t *testing.T) {
		var rows []string

		for _, h := range s.Hosts() {
			before := len(committed(t, h))
			eventually(t, 90*time.Second, func() error {
				if now := committed(t, h); len(now) < before+3 {
					return fmt.Errorf("the client on %s writes nothing", h.Name)
				}

				return nil
			})

			rows = append(rows, committed(t, h)...)
		}

		stored := strings.Fields(sh(t, first, query+"'SELECT id FROM entries'"))
		if lost := slices.DeleteFunc(rows, func(row string) bool { return slices.Contains(stored, row) }); len(lost) > 0 {
			t.Errorf("the first database lacks %d rows", len(lost))
		}

		for _, h := range copies {
			awaitPrints(t, h, query+`"SELECT 'tables=' || count(*) FROM pg_tables WHERE tablename = 'entries'"`, "tables=0")
		}

		t.Logf("the first database has %d rows", len(stored))
	}

	// tryWriting makes a client try to write while its database may be unreachable.
	tryWriting := func(t *testing.T, h *lab.Host) {
		sh(t, h, "for i in 1 2 3; do docker exec ledger-client-1 timeout 3 psql -c 'CREATE TABLE IF NOT EXISTS entries (id text)' || true; done")
	}

	for _, stage := range []part{
		{"start", func(t *testing.T) {
			for _, h := range s.Hosts() {
				buildPostgres(t, h)
				lab.Must(t)("", h.WriteFile("/srv/ledger/compose.yml", ledgerProject, 0o644))
				sh(t, h, compose+"up -d --wait")
			}

			for _, h := range s.Hosts() {
				awaitProblem(t, h, problem.CopyUnused, "ledger-db-1 on host2", "name db", "original is on host1")
				awaitProblem(t, h, problem.CopyUnused, "ledger-db-1 on host3")
				awaitPrints(t, h, "isthmus status | grep 'client.*gets no'", "status=1")
			}
		}},
		{"plugin-restarts", func(t *testing.T) {
			for _, h := range s.Hosts() {
				sh(t, h, "docker plugin disable -f isthmus")
				tryWriting(t, h)
				sh(t, h, "docker plugin enable isthmus")
				s.awaitMembers(t, 3)
			}
		}},
		{"recreation", func(t *testing.T) {
			for _, h := range s.Hosts() {
				sh(t, h, compose+"up -d --wait --force-recreate db")
			}
		}},
		{"down-and-up", func(t *testing.T) {
			sh(t, first, compose+"down")
			tryWriting(t, copies[0])
			sh(t, first, compose+"up -d --wait")
		}},
		{"power-failure", func(t *testing.T) {
			lab.Must(t)("", first.PowerOff(t.Context()))
			awaitProblem(t, copies[0], problem.HostOff, "host1")

			sh(t, copies[0], "docker plugin disable -f isthmus; docker plugin enable isthmus")
			sh(t, copies[1], compose+"down -v; docker compose up -d --wait")

			for _, h := range copies {
				tryWriting(t, h)
				awaitProblem(t, h, problem.CopyUnused, "ledger-db-1 on host3", "original is on host1")
			}

			lab.Must(t)("", first.Reboot(t.Context()))
		}},
	} {
		if !t.Run(stage.name, func(t *testing.T) { stage.do(t); verify(t) }) {
			return
		}
	}
}

// TestSecondCopy covers service addresses, readers of labels, replicas and promotions.
func TestSecondCopy(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2})
	one, two := s.Host(1), s.Host(2)

	s.createNetwork(t, "app", strings.Fields("--subnet 10.64.0.0/24 -o vip.store=10.64.0.200 -o labels.reader=site"))
	clients := []*box{run(t, one, "reader", "app"), run(t, two, "reader", "app")}

	start := func(h *lab.Host, args ...string) *box {
		return run(t, h, "db-"+h.Name, "app", append(args, "--network-alias", "db", "--network-alias", "store", "-v", "db:/data", "-l", "site=x")...)
	}

	leadsTo := func(backends ...*box) {
		t.Helper()

		for _, client := range clients {
			for _, name := range []string{"db", "store", "tasks.store"} {
				awaitBackends(t, client, name, backends...)
			}

			eventually(t, 20*time.Second, func() error {
				out, err := client.exec(t.Context(), "wget", "-qO-", "http://127.0.0.12:7954/containers/json")
				isMissing := slices.ContainsFunc(backends, func(b *box) bool { return !strings.Contains(out, b.name) })
				if err != nil || isMissing || strings.Count(out, `"site"`) != len(backends) {
					return fmt.Errorf("the reader sees %s: %v", out, err)
				}

				return nil
			})
		}
	}

	original := start(one)
	leadsTo(original)

	second := start(two)
	p := awaitProblem(t, one, problem.CopyUnused, "db-host2 on host2", "original is on host1")
	leadsTo(original)
	awaitPrints(t, two, "isthmus networks", "db-host2", "copy")

	removeBoxes(t, original)
	awaitPrints(t, two, "docker exec reader box get --timeout 2s http://db", "status=1")
	awaitPrints(t, two, "docker exec reader box get --timeout 2s http://store", "status=1")

	runScript(t, one, p.Run, "", false, "run the command on the container's host")
	runScript(t, two, "isthmus promote reader", "", false, "no local data")
	lab.Must(t)("", runRemedy(t.Context(), p.Remedy, "isthmus promote", two))
	leadsTo(second)
	s.awaitHealthy(t)

	original = start(one)
	awaitProblem(t, two, problem.CopyUnused, "db-host1 on host1", "original is on host2")
	leadsTo(second)

	// The service moves without a command, because its old volume is removed first.
	removeBoxes(t, original, second)
	sh(t, one, "docker volume rm db")
	sh(t, two, "docker volume rm db")
	awaitPrints(t, one, "docker exec reader box get --timeout 2s http://db", "status=1")
	original = start(one)
	leadsTo(original)

	removeBoxes(t, original)
	leadsTo(start(one, "-l", "isthmus.replica=true"), start(two, "-l", "isthmus.replica=true"))
	s.awaitHealthy(t)
}
