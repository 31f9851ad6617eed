//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const (
	inShop         = "export PATH=/usr/local/bin:$PATH; cd /srv/shop; "
	startStateless = "docker compose up -d --wait --no-deps proxy web worker"
)

// A tutorial is a lab that follows docs/tutorial.md.
type tutorial struct {
	*lab.Lab
	sections []string // the sections that have not run yet
	live     []*lab.Host
	data     *lab.Host            // the host of the databases
	public   map[*lab.Host]func() // see watchPublicLink
	customer *customer
}

// TestTutorial takes all files, commands and hosts from docs/tutorial.md, while a customer places orders. Only the images, ssh
// and scp are substitutes. The hosts have a private link, and no container packet may cross their public link.
func TestTutorial(t *testing.T) {
	t.Parallel()

	l := lab.New(t, lab.Config{Hosts: 5, Engine: selectedEngine(policyEngine)})

	u := newTutorial(t, l)
	u.follow(t, "Start on one host")
	u.customer = newCustomer(t, u.Host(2), u.Host(1))
	u.verify(t)

	for _, stage := range []struct {
		name            string
		do              func(*testing.T)
		mayFailRequests bool
	}{
		{"shared-network", func(t *testing.T) { u.follow(t, "Move to a shared network") }, true},
		{"service-address", u.addServiceAddress, false},
		{"three-hosts", u.addHosts, false},
		{"link-outage", u.loseLink, true},
		{"deployment", u.deploy, false},
		{"allow-list", u.restrict, false},
		{"encryption", u.encrypt, true},
		{"prune", u.prune, true},
		{"dead-host", u.replaceHost, true},
		{"first-host", u.replaceFirstHost, true},
	} {
		passed := t.Run(stage.name, func(t *testing.T) {
			_, before := u.customer.results()
			stage.do(t)
			u.verify(t)

			accepted, failed := u.customer.results()
			t.Logf("%d orders were accepted so far, and %d failed", len(accepted), len(failed))

			if len(failed) > len(before) && !stage.mayFailRequests {
				t.Errorf("requests have failed: %v", failed[len(before):])
			}
		})
		if !passed {
			return
		}
	}

	if len(u.sections) > 0 {
		t.Errorf("the test omits %q", u.sections)
	}

	u.customer.stop()
	u.awaitStored(t)

	for _, h := range u.live {
		u.public[h]()
	}
}

func newTutorial(t *testing.T, l *lab.Lab) *tutorial {
	content, err := os.ReadFile("../docs/tutorial.md")
	page := lab.Must(t)(string(content), err)

	addPrivateLinks(t, l)
	runQuickStartWith(t.Context(), t, l, executable(t), "ADVERTISE=eth1")

	public := map[*lab.Host]func(){}
	for _, h := range l.Hosts() {
		public[h] = watchPublicLink(t, h)

		lab.Must(t)("", h.WriteFile("/usr/local/bin/scp", scpStandIn, 0o755))
		docker(t, h, "tag", lab.Image, "busybox")
		buildNginx(t, h)
		buildPostgres(t, h)
		buildRedis(t, h)
	}

	return &tutorial{Lab: l, sections: strings.Split(page, "\n## ")[1:], live: l.Hosts()[:3], data: l.Host(1), public: public}
}

var (
	stepHost   = regexp.MustCompile(`\bhost(\d)\b`)
	stepFile   = regexp.MustCompile("save `(/\\S+)`")
	stepIndent = regexp.MustCompile(`(?m)^ {7}`)
)

// follow performs the next section, and returns its output. The first line of each step names the hosts, and the file if the
// step edits one.
func (u *tutorial) follow(t *testing.T, heading string) (out string) {
	t.Helper()

	if len(u.sections) == 0 || !strings.HasPrefix(u.sections[0], heading+"\n") {
		t.Fatalf("the next section is not %q", heading)
	}

	steps := stepStart.Split(u.sections[0], -1)[1:]
	u.sections = u.sections[1:]

	for _, step := range steps {
		instruction, _, _ := strings.Cut(step, "\n")
		code := stepIndent.ReplaceAllString(strings.Join(stepCommand.FindAllString(step, -1), ""), "")

		hosts := stepHost.FindAllStringSubmatch(instruction, -1)
		if len(hosts) == 0 || code == "" {
			t.Fatalf("the step %q lacks a host or a code block", instruction)
		}

		for _, host := range hosts {
			h := u.Host(int(host[1][0] - '0'))

			if file := stepFile.FindStringSubmatch(instruction); file != nil {
				lab.Must(t)("", h.WriteFile(file[1], code, 0o644))
			} else {
				out += runScript(t, h, "set -e; "+inShop+code, "", true)
			}
		}
	}

	return out
}

// verify checks that the shop works, and that it has lost no order.
func (u *tutorial) verify(t *testing.T) {
	t.Helper()

	u.customer.awaitOrders(t)
	u.awaitStored(t)

	for _, h := range u.live {
		eventually(t, time.Minute, func() error { return checkHealthy(t, h, nil) })
	}
}

// awaitStored waits until the database contains all accepted orders.
func (u *tutorial) awaitStored(t *testing.T) {
	t.Helper()

	const query = "PGPASSWORD=$POSTGRES_PASSWORD psql -h 127.0.0.1 -U postgres -Atc 'SELECT id FROM orders'"
	accepted, _ := u.customer.results()

	eventually(t, 30*time.Second, func() error {
		out, err := u.data.Docker(t.Context(), "exec", "shop-db-1", "sh", "-c", query)
		stored := strings.Fields(out)

		for _, order := range accepted {
			if !slices.Contains(stored, order.id) {
				return fmt.Errorf("order %s is missing: %v\n%s", order.id, err, sh(t, u.data, inShop+"docker compose logs --tail 10 db worker"))
			}
		}

		return nil
	})
}

func (u *tutorial) addServiceAddress(t *testing.T) {
	u.follow(t, "Add a service address")
	awaitPrints(t, u.Host(1), "docker exec shop-proxy-1 ping -c 1 web", "(10.40.0.200)", "status=0")
}

// addHosts also starts second databases by mistake, whose volumes then remain.
func (u *tutorial) addHosts(t *testing.T) {
	u.follow(t, "Add two hosts")
	u.customer.use(u.live...)

	sh(t, u.Host(2), inShop+"docker compose up -d --wait")
	u.customer.awaitOrders(t)

	for _, h := range u.live {
		awaitProblem(t, h, problem.CopyUnused, "shop-db-1 on host2", "original is on host1")
		awaitProblem(t, h, problem.CopyUnused, "shop-redis-1 on host2", "original is on host1")
	}

	sh(t, u.Host(2), inShop+"docker compose rm -fs db redis")
}

func (u *tutorial) loseLink(t *testing.T) {
	h := u.Host(2)

	interruptLink(t, h, "ip link set eth1 down", "ip link set eth1 up", problem.LinkDown)
	awaitUnderlay(t, h, "eth1", privateAddr(h))
}

func (u *tutorial) deploy(t *testing.T) {
	u.follow(t, "Deploy a new version")

	for _, order := range u.customer.awaitOrders(t) {
		if order.reply != "Accepted by version 2" {
			t.Errorf("order %s got the reply %q", order.id, order.reply)
		}
	}
}

func (u *tutorial) restrict(t *testing.T) {
	docker(t, u.Host(2), "exec", "shop-web-1", "nc", "-w", "30", "db", "5432")

	if out := u.follow(t, "Restrict access to the database"); !strings.Contains(out, "timed out\ndenied") {
		t.Error("the connection from web to the database did not time out")
	}
}

// plaintext contains commands of Redis and PostgreSQL.
var plaintext = []string{"SADD orders", "INSERT INTO orders"}

// capture returns the packets that pass the switch until it has seen the wanted texts.
func (u *tutorial) capture(t *testing.T, wanted ...string) (packets string) {
	wire := begin(t, u.Switch(), "sh", "-c", "exec tcpdump --immediate-mode -lnA -i any 2>&1")
	defer wire.cancel()

	u.customer.awaitOrders(t)
	eventually(t, 30*time.Second, func() error {
		lines, err := wire.lines()
		packets = strings.Join(lines, "\n")

		for _, text := range wanted {
			if !strings.Contains(packets, text) {
				return fmt.Errorf("the switch does not see %q: %v", text, err)
			}
		}

		return nil
	})

	return packets
}

func (u *tutorial) wantEncryption(t *testing.T) {
	packets := u.capture(t, ".8476: UDP")

	for _, text := range plaintext {
		if strings.Contains(packets, text) {
			t.Errorf("the switch sees %q", text)
		}
	}
}

func (u *tutorial) encrypt(t *testing.T) {
	u.capture(t, plaintext...)
	u.follow(t, "Encrypt the traffic")
	u.wantEncryption(t)
}

// prune prunes the network while the project is down.
func (u *tutorial) prune(t *testing.T) {
	one := u.Host(1)
	docker(t, one, "rm", "-f", "web") // The container of the quick start would keep its network.

	// The proxies stop first, so that no order is accepted and then lost.
	for _, command := range []string{"stop -t 1 proxy", "down"} {
		each(t, u.live, func(h *lab.Host) error { return runOn(h, inShop+"docker compose "+command) })
	}

	awaitPrints(t, u.Host(2), "docker system prune -f", "shop")
	awaitPrints(t, u.Host(2), "docker network inspect shop", "status=0")

	sh(t, one, inShop+"docker compose up -d --wait")
	each(t, u.live[1:], func(h *lab.Host) error { return runOn(h, inShop+startStateless) })
	u.wantEncryption(t)
}

func (u *tutorial) replaceHost(t *testing.T) {
	u.customer.use(u.Host(1), u.Host(2))
	u.public[u.Host(3)]()
	lab.Must(t)("", u.Host(3).PowerOff(t.Context()))
	awaitProblem(t, u.Host(1), problem.HostOff, "host3")
	u.customer.awaitOrders(t)

	u.follow(t, "Replace a dead host")

	u.live = []*lab.Host{u.Host(1), u.Host(2), u.Host(4)}
	u.customer.use(u.live...)
	awaitPrints(t, u.Host(4), "docker exec shop-worker-1 psql -c 'SELECT count(*) FROM orders'", "status=0")
	awaitPrints(t, u.Host(1), "echo backends=$(isthmus networks | grep -o 'shop-web-1 on host[124]' | wc -l)", "backends=3\n")
}

// replaceFirstHost also checks that the files of another host protect the database.
func (u *tutorial) replaceFirstHost(t *testing.T) {
	awaitPrints(t, u.Host(2), "isthmus status --json", `"reachable": 3`)
	u.follow(t, "Copy the databases")

	u.customer.use(u.Host(2), u.Host(4))
	u.public[u.Host(1)]()
	lab.Must(t)("", u.Host(1).PowerOff(t.Context()))
	awaitProblem(t, u.Host(2), problem.HostOff, "host1")

	u.follow(t, "Replace the host of the databases")

	u.data = u.Host(5)
	u.live = []*lab.Host{u.Host(2), u.Host(4), u.data}
	u.customer.use(u.live...)
	u.wantEncryption(t)

	for _, h := range u.live {
		awaitUnderlay(t, h, "eth1", privateAddr(h))
		awaitPrints(t, h, "docker exec shop-worker-1 psql -c 'SELECT count(*) FROM orders'", "status=0")
		runScript(t, h, "docker exec shop-web-1 nc -w 3 db 5432", "", false, "timed out")
	}
}
