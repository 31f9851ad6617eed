//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestLabelClients reads the containers of Compose projects with Python's Docker client. Only the hosts with the machine's own
// engine have that client.
func TestLabelClients(t *testing.T) {
	t.Parallel()

	s := &clientSite{site: newSite(t, lab.Config{Hosts: 2})}
	s.createShared(t, "app", "--subnet 10.48.0.0/24 --ipv6 --subnet fd48::/64 -o labels.proxy=traefik")
	s.reader = run(t, s.Host(1), "proxy", "app")

	for _, h := range s.Hosts() {
		commitImage(t, h, "web", map[string]string{"/www": ""}, "EXPOSE 8080")
	}

	runParts(t, []part{
		{"python", s.servesPython},
		{"shared-namespace", s.listsGuests},
		{"readers", s.keepsReaders},
		{"projects", s.separatesProjects},
		{"drain", s.drainsGuest},
		{"stopped-plugin", s.keepsGuests},
		{"owner-restart", s.followsOwner},
	})
}

// A clientSite has the shared network "app", with a reader on host1.
type clientSite struct {
	*site
	reader *box
}

// vpnProject runs the service "web" in the network namespace of the service "vpn". The stop signal of "web" does not end it.
const vpnProject = `
services:
  vpn: {image: web, command: box serve, stop_signal: KILL, container_name: %[1]s-vpn}
  web:
    image: web
    command: sleep 3600
    container_name: %[1]s-web
    network_mode: service:vpn
    stop_signal: WINCH
    labels: {traefik.enable: "true", other: hidden}
    healthcheck: {test: test ! -e /sick, interval: 1s, retries: 1}
networks:
  default: {name: app, external: true}
`

// startProject starts vpnProject with the containers PREFIX-vpn and PREFIX-web.
func startProject(t *testing.T, h *lab.Host, project, prefix string) {
	lab.Must(t)("", h.WriteFile("/srv/"+project+".yml", fmt.Sprintf(vpnProject, prefix), 0o644))
	sh(t, h, "docker-compose -p "+project+" -f /srv/"+project+".yml up -d")
}

// python returns a command that runs a program in the reader's network namespace. The program can use the variable "client".
func (s *clientSite) python(program string) string {
	return s.reader.inSandbox() + "/usr/bin/python3 -u - <<'END'\nimport docker\n" +
		"client = docker.DockerClient('tcp://" + api.Address + "', version='auto')\n" + program + "\nEND\n"
}

func (s *clientSite) servesPython(t *testing.T) {
	h := s.Host(1)
	id := docker(t, h, "network", "inspect", "-f", "{{.Id}}", "app")

	events := begin(t, h, "sh", "-c", "exec "+s.python(`
for e in client.events(decode=True, filters={'type': 'container'}):
    print(e['Action'], e['Actor']['Attributes']['name'])`))

	awaitEvent := func(want string) {
		t.Helper()

		eventually(t, 20*time.Second, func() error {
			if lines := events.sniffed(t); !slices.Contains(lines, want) {
				return fmt.Errorf("the events are %q, want %q", lines, want)
			}

			return nil
		})
	}

	remote := run(t, s.Host(2), "remote", "app", "--label", "traefik.enable=true")
	awaitEvent("start remote")

	awaitPrints(t, h, s.python(`
print('containers', sorted(c.name for c in client.containers.list()))
print('labeled', [c.labels for c in client.containers.list(all=True, filters={'label': 'traefik.enable'})])
print('address', client.containers.get('remote').attrs['NetworkSettings']['Networks']['app']['IPAddress'])
print('networks', [n.name for n in client.networks.list()], client.networks.list(names=['other']), client.networks.list(names=['app'])[0].id)
print('network', client.networks.get('app', verbose=False).id)`),
		"containers ['proxy', 'remote']", "labeled [{'traefik.enable': 'true'}]", "address "+remote.ip4, "networks ['app'] [] "+id, "network "+id)

	awaitPrints(t, h, s.python("client.api.containers(size=True)"), "403", `parameter "size"`, "status=1")

	removeBoxes(t, remote)
	awaitEvent("die remote")
}

func (s *clientSite) listsGuests(t *testing.T) {
	startProject(t, s.Host(1), "shop", "shop1")
	startProject(t, s.Host(2), "shop", "shop2")
	awaitListed(t, s.reader, "proxy", "shop1-vpn", "shop1-web", "shop2-vpn", "shop2-web")

	for _, h := range s.Hosts() {
		name := fmt.Sprint("shop", h.Index)
		id := docker(t, h, "inspect", "-f", "{{.Id}}", name+"-web")
		addresses := docker(t, h, "inspect", "-f", "{{with .NetworkSettings.Networks.app}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}", name+"-vpn")

		awaitPrints(t, s.Host(1), s.python(`
c = client.containers.get('`+name+`-web')
at = c.attrs['NetworkSettings']['Networks']['app']
print(c.id, at['IPAddress'], at['GlobalIPv6Address'], c.attrs['State']['Health']['Status'], list(c.ports), list(c.labels))`),
			id+" "+addresses+" healthy ['8080/tcp'] ['com.docker.compose.project', 'com.docker.compose.service', 'traefik.enable']")
	}

	docker(t, s.Host(2), "run", "-d", "--name", "large", "--network", "container:shop2-vpn", "--label", fmt.Sprintf("traefik.x=%17000d", 0), "web", "sleep", "3600")
	for _, h := range s.Hosts() {
		awaitProblem(t, h, problem.LabelsTooLarge, "large on host2")
	}

	docker(t, s.Host(2), "rm", "-f", "large")
	s.awaitHealthy(t)
}

// keepsReaders checks that only the name of the namespace's owner grants access.
func (s *clientSite) keepsReaders(t *testing.T) {
	h := s.Host(2)

	owner := run(t, h, "owner", "app")
	docker(t, h, "run", "-d", "--name", "proxy", "--network", "container:owner", "web", "sleep", "3600")

	awaitPrints(t, s.Host(1), labelClient(s.reader)+"ps -q --filter name=proxy | wc -l", "2\n")
	awaitPrints(t, h, labelClient(owner)+"ps", "may not read labels")
	awaitPrints(t, h, "isthmus networks | grep -c 'proxy on host2'", "0\n")
	docker(t, h, "rm", "-f", "proxy", "owner")

	sh(t, s.Host(1), "docker run --rm --network container:proxy web box get --timeout 30s http://"+api.Address+"/containers/json | grep -q shop2-web")
}

// separatesProjects makes the services of one project unready, while another project has ready services with the same names.
func (s *clientSite) separatesProjects(t *testing.T) {
	h := s.Host(2)
	shop := []string{"proxy", "shop1-vpn", "shop1-web", "shop2-vpn", "shop2-web"}

	startProject(t, h, "blog", "blog")
	awaitPrints(t, s.Host(1), labelClient(s.reader)+"ps --filter health=healthy", "blog-web")

	sh(t, h, "docker exec blog-web touch /sick; docker pause blog-vpn")
	awaitPrints(t, s.Host(1), labelClient(s.reader)+"ps --filter health=unhealthy", "blog-web")
	awaitPrints(t, s.Host(1), labelClient(s.reader)+"ps --filter status=paused", "blog-vpn")
	awaitListed(t, s.reader, append(shop, "blog-vpn", "blog-web")...)

	sh(t, h, "docker rm -f blog-web blog-vpn; docker exec shop2-web touch /sick")
	awaitListed(t, s.reader, shop[:4]...)

	sh(t, h, "docker exec shop2-web rm /sick")
	awaitListed(t, s.reader, shop...)
}

func (s *clientSite) drainsGuest(t *testing.T) {
	docker(t, s.Host(2), "kill", "-s", "WINCH", "shop2-web")
	awaitListed(t, s.reader, "proxy", "shop1-vpn", "shop1-web", "shop2-vpn")

	docker(t, s.Host(1), "kill", "shop1-web")
	awaitListed(t, s.reader, "proxy", "shop1-vpn", "shop2-vpn", "shop2-web")
}

// keepsGuests stops the plugin on the host of a guest.
func (s *clientSite) keepsGuests(t *testing.T) {
	sh(t, s.Host(2), "docker plugin disable -f isthmus")
	s.awaitMembers(t, 1, s.Host(1))
	awaitListed(t, s.reader, "proxy", "shop1-vpn", "shop2-vpn", "shop2-web")

	sh(t, s.Host(2), "docker plugin enable isthmus")
	s.awaitHealthy(t)
	awaitListed(t, s.reader, "proxy", "shop1-vpn", "shop2-vpn", "shop2-web")
}

// followsOwner restarts an owner, which leaves its guest in a namespace without a network until the guest restarts too.
func (s *clientSite) followsOwner(t *testing.T) {
	docker(t, s.Host(2), "restart", "shop2-vpn")
	awaitListed(t, s.reader, "proxy", "shop1-vpn", "shop2-vpn")

	docker(t, s.Host(2), "restart", "-t", "0", "shop2-web")
	awaitListed(t, s.reader, "proxy", "shop1-vpn", "shop2-vpn", "shop2-web")
}
