//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestOlderBackup restores a backup from before the networks were protected, while the surviving host is disconnected.
func TestOlderBackup(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	voter, survivor := s.Host(1), s.Host(2)

	const (
		ordinary = "--subnet 10.66.0.0/24"
		shared   = "--subnet 10.67.0.0/24 -o everywhere=on"
	)

	must := func(err error) {
		t.Helper()

		if err != nil {
			t.Fatal(err)
		}
	}
	await := func(h *lab.Host, script string) {
		t.Helper()

		eventually(t, 90*time.Second, func() error {
			_, err := h.Exec(t.Context(), "sh", "-c", script)
			return err
		})
	}
	create := func(h *lab.Host, name, args string) {
		t.Helper()
		await(h, fmt.Sprintf("docker network create -d %[1]s --ipam-driver %[1]s %s %s", driverName, args, name))
	}

	create(voter, "ordinary", ordinary)
	create(survivor, "ordinary", ordinary)
	create(voter, "shared", shared)
	await(survivor, "docker network inspect shared")
	sh(t, voter, "isthmus backup /root/isthmus.json")

	s.removeNetwork(t, "ordinary")
	s.removeNetwork(t, "shared", voter)
	await(survivor, "! docker network inspect shared")

	const isProtected = "docker network inspect -f '{{.Options}}' shared | grep 'allow_from:none.*encrypt:wireguard'"

	create(survivor, "ordinary", ordinary+" -o encrypt=wireguard")
	create(voter, "shared", shared+" -o encrypt=wireguard -o allow_from=none")
	await(survivor, isProtected)
	db := run(t, survivor, "db", "ordinary")

	must(s.Isolate(survivor.Index))
	must(swapState(t.Context(), voter, func() error { return loseState(t.Context(), voter) }))
	await(voter, "isthmus restore --force /root/isthmus.json")
	must(s.Heal())

	t.Log(awaitProblem(t, survivor, problem.NetworkUnagreed, "10.66.0.0/24", "encrypt"))
	t.Log(awaitProblem(t, survivor, problem.NetworkUnagreed, "10.67.0.0/24", "encrypt"))
	sh(t, survivor, isProtected)

	// Once no host has the older networks, the cluster takes the definitions of the survivor.
	sh(t, voter, "isthmus node rm --dead "+previousIdentity(t, voter))
	await(voter, "docker network inspect shared && ! "+isProtected)
	s.removeNetwork(t, "shared", voter)
	await(voter, isProtected)
	s.awaitHealthy(t)

	wire, err := survivor.Capture(t.Context(), "eth0", "udp port 8475 and not port 7950") // Path probes come from the control port.
	must(err)

	create(voter, "ordinary", ordinary)
	checkAttempts(t, allowed(db, run(t, voter, "web", "ordinary").ip4, "tcp:7000"))

	if packets, err := wire.Stop(t.Context()); err != nil || len(packets) > 0 {
		t.Errorf("unencrypted packets (%v):\n%s", err, strings.Join(packets, "\n"))
	}
}

// TestOlderBackupWithService restores a service address that a container on another host has received since the backup.
func TestOlderBackupWithService(t *testing.T) {
	t.Parallel()

	const release = "isthmus ipam release --yes " + webAddr

	s := newSite(t, lab.Config{Hosts: 2})
	voter, survivor := s.Host(1), s.Host(2)

	s.createShared(t, "app", "--subnet 10.48.0.0/24 -o vip.web="+webAddr)
	web := run(t, survivor, "web", "app")
	near := run(t, survivor, "near", "app")
	awaitBackends(t, near, webAddr, web)
	sh(t, voter, "isthmus backup /root/isthmus.json")

	updateNetwork(t, voter, "app --unset vip.web")
	sh(t, voter, release)
	db := run(t, survivor, "db", "app", "--ip", webAddr)

	lab.Must(t)("", s.Isolate(survivor.Index))
	lab.Must(t)("", swapState(t.Context(), voter, func() error { return loseState(t.Context(), voter) }))
	awaitPrints(t, voter, "isthmus restore --force /root/isthmus.json", "status=0")
	lab.Must(t)("", s.Heal())

	sh(t, voter, "isthmus node rm --dead "+previousIdentity(t, voter))

	awaitProblem(t, survivor, problem.NetworkUnagreed, "--unset vip.web")
	remedy := awaitProblem(t, voter, problem.ServiceOccupied, webAddr, "container db on host2").Remedy
	awaitPrints(t, voter, "docker network inspect app", "status=0")

	far := run(t, voter, "far", "app")
	for _, client := range []*box{near, far} {
		awaitBackends(t, client, webAddr, db)
		awaitBackends(t, client, db.name, db)
		awaitBackends(t, client, "web", web)
	}

	// The backup predates the first update, so the command asks for confirmation again.
	remedy = strings.Replace(remedy, "--unset", "--yes --unset", 1)
	lab.Must(t)("", runRemedy(t.Context(), remedy, "isthmus networks update", voter))
	sh(t, voter, release)
	docker(t, survivor, "restart", db.name)
	awaitBackends(t, far, webAddr, db)
	s.awaitHealthy(t)
}
