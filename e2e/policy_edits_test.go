//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// editedProject has no default list, so a lost list would open the database. The database tries to reach its host with its
// first instruction. Its primary network is front, because Docker does not start a container whose primary network is gone.
const editedProject = `
services:
  db:
    image: IMAGE
    stop_signal: KILL
    restart: always
    command: sh -c 'ping -c 1 -W 1 HOST & exec box serve --echo 5432'
    networks:
      back:
        driver_opts: {allow_from: "visitor:5432", allow_to: none}
      front: {priority: 1}
networks:
  back:
    #back
    driver: isthmus:latest
    ipam: {driver: "isthmus:latest", config: [{subnet: 10.61.0.0/24}]}
  front:
    #front
    driver: isthmus:latest
    ipam: {driver: "isthmus:latest", config: [{subnet: 10.62.0.0/24}]}
`

// A composeEdit changes editedProject. The script calls edit to change the file.
type composeEdit struct {
	name    string
	changes []string // pairs of a text and its replacement
	script  string
	reboot  bool
	check   func(*testing.T, *site) // replaces the usual check

	losesNames bool // Compose reconnects the database only to the network in which it has no lists
}

// sameAsBack lets a network start beside site_back, which Compose may leave behind.
const sameAsBack = "driver_opts: {same_as: site_back}"

var renameBack = []string{"#back", "name: site_renamed\n    " + sameAsBack}

// TestEnginesComposeEdits has more edits.
var commonEdits = []composeEdit{
	{name: "renamed", changes: renameBack, script: "up; edit; up"},
	{name: "before-first-start", changes: []string{"#back", "labels: {a: b}"}, script: "docker compose create; edit; up"},
	{name: "other-driver", script: "up; sed -i /isthmus/d compose.yml; up", check: reportsUnenforcedLists},
}

func policyAfterCommonEdits(t *testing.T, s *site) { policyAfterEdits(t, s, commonEdits) }

func policyAfterEdits(t *testing.T, s *site, edits []composeEdit) {
	h := s.Host(1)
	original := strings.NewReplacer("IMAGE", lab.Image, "HOST", h.IP().String()).Replace(editedProject)

	const functions = `set -e; cd /srv/site; up() { docker compose up -d "$@"; }; edit() { cp edited.yml compose.yml; }; `

	for _, edit := range edits {
		t.Run(edit.name, func(t *testing.T) {
			lab.Must(t)("", h.WriteFile("/srv/site/compose.yml", original, 0o644))
			lab.Must(t)("", h.WriteFile("/srv/site/edited.yml", strings.NewReplacer(edit.changes...).Replace(original), 0o644))
			defer sh(t, h, "docker ps -aq | xargs -r docker rm -f; docker network ls -qf name=site_ | xargs -r docker network rm")

			sh(t, h, functions+edit.script)
			if edit.reboot {
				lab.Must(t)("", h.Reboot(t.Context()))
			}

			if edit.check != nil {
				edit.check(t, s)
			} else if hasLostLists := checkEditedDatabase(t, h); hasLostLists {
				t.Log("Compose has dropped the lists")
				awaitProblem(t, h, problem.PolicyLost, "site-db-1")
			} else if edit.losesNames {
				p := awaitProblem(t, h, problem.NamesLost)
				sh(t, h, functions+p.Run)
				s.awaitHealthy(t)
			} else {
				s.awaitHealthy(t)
			}
		})
	}
}

// reportsUnenforcedLists also runs the remedy, with the original file.
func reportsUnenforcedLists(t *testing.T, s *site) {
	h := s.Host(1)
	p := awaitProblem(t, h, problem.PolicyUnenforced, "site-db-1")

	remedy := strings.Replace(strings.Split(p.Remedy, "`")[1], "SERVICE", "db", 1)
	sh(t, h, "cd /srv/site; cp edited.yml compose.yml; "+remedy)
	checkEditedDatabase(t, h)
	s.awaitHealthy(t)
}

// checkEditedDatabase checks that the database has its lists in all networks except front, where it must stay open.
func checkEditedDatabase(t *testing.T, h *lab.Host) (hasLostLists bool) {
	t.Helper()

	var networks map[string]struct {
		IPAddress  string
		DriverOpts map[string]string
	}
	if err := decode(docker(t, h, "inspect", "-f", "{{json .NetworkSettings.Networks}}", "site-db-1"), &networks); err != nil || len(networks) == 0 {
		t.Fatalf("the database has the networks %v, %v", networks, err)
	}

	for name, at := range networks {
		isFront := strings.HasPrefix(at.IPAddress, "10.62.")
		if !isFront && len(at.DriverOpts) == 0 {
			hasLostLists = true
		}

		visitor := run(t, h, "visitor", name)
		checkAttempts(t, allowed(visitor, at.IPAddress, "tcp:5432"), visitor.tries(at.IPAddress, "http:80", isFront))
		removeBoxes(t, visitor)
	}

	started := docker(t, h, "inspect", "-f", "{{.State.StartedAt}}", "site-db-1")
	if log := docker(t, h, "logs", "--since", started, "site-db-1"); strings.Contains(log, "bytes from") || !strings.Contains(log, "PING") {
		t.Errorf("the database was open at its start:\n%s", log)
	}

	return hasLostLists
}
