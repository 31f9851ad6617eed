//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// migratedProject uses Docker's bridge as its default network until the comment signs are removed. db belongs on another host.
const migratedProject = `
x-box: &box {image: IMAGE, command: box serve, stop_signal: KILL}
services:
  web: {<<: *box, depends_on: [db]}
  admin: {<<: *box, networks: [default, back]}
  db: *box
networks:
  back:
    driver: isthmus:latest
    ipam: {driver: "isthmus:latest", config: [{subnet: 10.62.0.0/24}]}
  default:
    #driver: isthmus:latest
    #ipam: {driver: "isthmus:latest", config: [{subnet: 10.61.0.0/24}]}
`

// TestLostNames changes the driver of a running project without --force-recreate.
func TestLostNames(t *testing.T) {
	t.Parallel()

	const compose = "docker compose -p shop "

	s := newSite(t, lab.Config{Hosts: 1, Engine: policyEngine})
	h := s.Host(1)
	inProject := func(command string, succeeds bool) { runScript(t, h, "cd /srv/site; "+command, "", succeeds) }

	lab.Must(t)("", h.WriteFile("/srv/site/compose.yml", strings.ReplaceAll(migratedProject, "IMAGE", lab.Image), 0o644))
	inProject(compose+"up -d --no-deps web admin", true)
	inProject("sed -i 's/#//' compose.yml; "+compose+"up -d --no-deps web admin", true)
	inProject(compose+"exec admin box get http://web", false)

	p := awaitProblem(t, h, problem.NamesLost, "admin, web")
	awaitPrints(t, h, "isthmus doctor", p.Run)

	inProject(p.Run, true)
	inProject(compose+"exec admin box get http://web", true)
	inProject("docker inspect shop-db-1", false)
	s.awaitHealthy(t)

	// These containers lack the service name on purpose.
	inProject("docker network connect shop_back shop-web-1", true)
	inProject(compose+"run -d --no-deps --name once web", true)
	awaitPrints(t, h, "echo named=$(isthmus endpoints | grep -c 'shop-web-1\\|once')", "named=3\n")
	s.awaitHealthy(t)
}
