//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// hostPrograms are the options of docker run that make the programs of the host available in a container.
var hostPrograms = []string{"-v", "/usr:/usr:ro", "-v", "/lib:/lib:ro", "-v", "/lib64:/lib64:ro", "-v", "/opt/applications:/config:ro"}

const (
	nginxConfig = `daemon off; user root; pid /tmp/nginx.pid; error_log stderr;
events { worker_connections 1024; }
http {
	access_log off;
	client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
	server { listen 80; location / { proxy_pass http://web; } }
	server { listen 81; resolver 127.0.0.11 ipv6=off; set $upstream replicas; location / { proxy_pass http://$upstream; } }
}`
	// postgresScript takes the directory of the PostgreSQL programs, and the host names that may connect.
	postgresScript = `$1/initdb --no-sync --username postgres /dev/shm/data
echo "host postgres all $2 trust" >/dev/shm/data/pg_hba.conf
echo "host template1 all .other trust" >>/dev/shm/data/pg_hba.conf
exec $1/postgres -D /dev/shm/data -h '*' -k ''`

	// concurrent is the number of parallel requests. It far exceeds the burst of ICMP errors that the kernel sends to
	// one client.
	concurrent = 100
)

// A deployment is one network, and the hosts on which the two halves of an application run.
type deployment struct {
	network   string
	subnet    netip.Prefix
	near, far *lab.Host // the same host on Docker's bridge
}

// TestApplications runs nginx and PostgreSQL on Docker's bridge, and with the same configuration across two hosts in each mode.
func TestApplications(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	for _, h := range s.Hosts() {
		for name, content := range map[string]string{"nginx.conf": nginxConfig, "postgres.sh": postgresScript, "passwd": "postgres:x:999:999::/:/bin/sh\n"} {
			if err := h.WriteFile("/opt/applications/"+name, content+"\n", 0o644); err != nil {
				t.Fatal(err)
			}
		}
	}
	for i, c := range []struct {
		network, options string
		applications     bool
	}{
		{"docker", "", true},
		{"vxlan", "-o mode=vxlan", true},
		{"host-gw", "-o mode=host-gw", true},
		{"routed", "-o mode=routed", true},
		{"encrypted", "-o mode=host-gw -o encrypt=wireguard", false},
		{"internal", "-o mode=routed --internal", false},
		{"gateway", "-o gateway=distributed", false},
	} {
		t.Run(c.network, func(t *testing.T) {
			d := deployment{c.network, netip.MustParsePrefix(fmt.Sprintf("10.%d.0.0/16", 40+i)), s.Host(1), s.Host(2)}
			args := append(strings.Fields(c.options), "--subnet", d.subnet.String(), "--ipv6", "--subnet", fmt.Sprintf("fd%d::/64", 40+i))
			if c.network == "docker" {
				d.far = d.near
				docker(t, d.near, slices.Concat([]string{"network", "create"}, args, []string{d.network})...)
			} else {
				s.createNetwork(t, d.network, args)
			}
			if c.applications {
				t.Run("nginx", d.nginx)
				t.Run("postgres", d.postgres)
			}
			t.Run("unused-addresses", d.unusedAddresses)
		})
	}
}

// run starts a container that has the programs of its host, until the test ends.
func (d deployment) run(t *testing.T, h *lab.Host, name string, options []string, command ...string) *box {
	t.Helper()
	docker(t, h, slices.Concat([]string{"run", "-d", "--name", name, "--network", d.network}, hostPrograms, options, []string{lab.Image}, command)...)
	b := &box{host: h, name: name, network: d.network}
	t.Cleanup(func() { removeBoxes(t, b) })
	if err := b.inspect(t.Context()); err != nil {
		t.Fatal(err)
	}
	return b
}

// curlCommand requests each URL many times at once, and prints the bodies and the exit code of each request. The time limit is
// well below the 60 s for which nginx waits for a connection.
func curlCommand(urls ...string) []string {
	command := []string{"curl", "--silent", "--parallel", "--parallel-immediate", "--parallel-max", "300", "--write-out", `exit=%{exitcode}\n`}
	command = append(command, "--max-time", "50")
	for _, url := range urls {
		command = append(command, fmt.Sprintf("%s/?[1-%d]", url, concurrent))
	}
	return []string{"sh", "-c", "'" + strings.Join(command, "' '") + "' || true"}
}

// nginx checks that the third backend answers every request after two backends stop, both with a static upstream and
// with one that nginx resolves at run time.
func (d deployment) nginx(t *testing.T) {
	backend := func(name string) []string { // nginx does not resolve the name of a static upstream again, so there are two aliases.
		return []string{"--hostname", name, "--network-alias", "web", "--network-alias", "replicas"}
	}
	var backends []*box
	for i, h := range []*lab.Host{d.near, d.far, d.far} {
		name := fmt.Sprint("web", i+1)
		backends = append(backends, d.run(t, h, name, backend(name), "box", "serve"))
	}
	client := d.run(t, d.near, "client", nil, "box", "serve")
	resolves(t, client, "web", backends...)
	proxy := d.run(t, d.near, "proxy", nil, "/usr/sbin/nginx", "-e", "stderr", "-c", "/config/nginx.conf")
	static, resolved := "http://"+proxy.ip4+":80", "http://"+proxy.ip4+":81"
	answeredBy := func(url string, names ...string) error {
		out, err := client.exec(t.Context(), curlCommand(url)...)
		answers := 0
		for _, name := range names {
			answers += strings.Count(out, name+" ")
			if !strings.Contains(out, name+" ") {
				return fmt.Errorf("%s: no answer is from %s: %v\n%.500s", url, name, err, out)
			}
		}
		if answers != concurrent {
			return fmt.Errorf("%s: %d of %d answers are from %v: %v", url, answers, concurrent, names, err)
		}
		return nil
	}
	for _, url := range []string{static, resolved} {
		eventually(t, 30*time.Second, func() error { return answeredBy(url, "web1", "web2", "web3") })
	}

	for _, b := range backends[:2] {
		docker(t, b.host, "kill", b.name)
	}
	resolves(t, client, "web", backends[2])
	awaitUnreachable(t, client, "http://"+backends[1].ip4)
	flushNeighbors(t, proxy)
	for _, url := range []string{static, resolved} {
		started := time.Now()
		if err := answeredBy(url, "web3"); err != nil {
			t.Error(err)
		}
		t.Logf("%s: %d requests took %s", url, concurrent, time.Since(started).Round(time.Millisecond))
	}

	if d.near != d.far { // Docker's own answers have a TTL of ten minutes.
		d.run(t, d.far, "web4", backend("web4"), "box", "serve")
		eventually(t, 20*time.Second, func() error { return answeredBy(resolved, "web3", "web4") })
	}
}

// postgres checks that pg_hba.conf can admit the containers of the network by host name. A second replica, whose health
// check is a query, must become healthy although the first replica is already healthy.
func (d deployment) postgres(t *testing.T) {
	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	if len(installed) == 0 {
		t.Fatal("PostgreSQL is missing: run scripts/install e2e")
	}
	bin := filepath.Dir(installed[0])
	db := d.run(t, d.near, "db", []string{"--user", "999", "-v", "/opt/applications/passwd:/etc/passwd:ro"}, "sh", "-e", "/config/postgres.sh", bin, "."+d.network)
	query := func(database string) []string {
		return []string{bin + "/psql", "-h", db.name, "-U", "postgres", "-d", database, "-c", "select"}
	}
	for i, h := range []*lab.Host{d.near, d.far} {
		name := "shop-app-1" // as with the same Compose file on both hosts
		if d.near == d.far {
			name = fmt.Sprint("shop-app-", i+1)
		}
		app := d.run(t, h, name, []string{"--health-cmd", strings.Join(query("postgres"), " "), "--health-interval", "500ms"}, "box", "serve")
		eventually(t, time.Minute, func() error {
			if health := docker(t, h, "inspect", "-f", "{{json .State.Health}}", name); !strings.Contains(health, `"Status":"healthy"`) {
				return fmt.Errorf("%s on %s is not healthy: %s", name, h.Name, health)
			}
			return nil
		})
		if _, err := app.exec(t.Context(), query("template1")...); err == nil || !strings.Contains(err.Error(), "no pg_hba.conf entry") {
			t.Errorf("%s on %s is not refused by a rule for another domain: %v", name, h.Name, err)
		}
	}
}

// unusedAddresses checks that connections from containers and hosts to unused addresses fail instead of timing out.
func (d deployment) unusedAddresses(t *testing.T) {
	// If a neighbor does not answer, the client's own kernel reports that with ICMP errors, of which it sends only 50 at once.
	// With that limit, chance decides whether all connections fail in time, also on Docker's bridge. The hosts keep the limit.
	unlimitedErrors := []string{"--sysctl", "net.ipv4.icmp_ratemask=0", "--sysctl", "net.ipv6.icmp.ratemask=0"}

	client := d.run(t, d.near, "client", unlimitedErrors, "box", "serve")
	var urls []string
	for i, h := range []*lab.Host{d.near, d.far} {
		b := run(t, h, fmt.Sprint("removed", i), d.network)
		eventually(t, 30*time.Second, func() error { return execFunc(client.exec).reaches(t, b.ip4, b.ip6) })
		removeBoxes(t, b)
		urls = append(urls, "http://"+b.ip4, "http://["+b.ip6+"]")
	}
	unleased := d.subnet.Addr().As4()
	unleased[2], unleased[3] = 100, 100
	urls = append(urls, "http://"+netip.AddrFrom4(unleased).String())
	awaitUnreachable(t, client, urls...)
	if d.network == "host-gw" || d.network == "routed" || d.network == "encrypted" {
		if err := allFail(t, d.near.Exec, urls...); err != nil {
			t.Errorf("on the host: %v", err)
		}
	}

	// The other host keeps its block for a day after docker compose down.
	if d.near != d.far {
		if err := removeNetwork(d.far, d.network); err != nil {
			t.Fatal(err)
		}
		awaitUnreachable(t, client, urls[2:4]...)
	}
}

// awaitUnreachable waits until the container's host knows that the addresses are unused, so that no connection times out.
func awaitUnreachable(t *testing.T, client *box, urls ...string) {
	t.Helper()
	eventually(t, 30*time.Second, func() error {
		flushNeighbors(t, client)
		return allFail(t, client.exec, urls...)
	})
}

// flushNeighbors flushes the neighbor table of a container. The entries would otherwise take a minute to expire, as
// they do on Docker's bridge.
func flushNeighbors(t *testing.T, b *box) {
	t.Helper()
	pid := strings.TrimSpace(docker(t, b.host, "inspect", "-f", "{{.State.Pid}}", b.name))
	lab.Must(t)(b.host.Exec(t.Context(), "nsenter", "-t", pid, "-n", "ip", "neigh", "flush", "all"))
}

// allFail opens many connections to each URL, and returns an error unless all of them fail before the time limit.
func allFail(t *testing.T, exec func(context.Context, ...string) (string, error), urls ...string) error {
	t.Helper()
	const couldNotConnect = "exit=7"
	started, want := time.Now(), concurrent*len(urls)
	out, err := exec(t.Context(), curlCommand(urls...)...)
	if failed := strings.Count(out, couldNotConnect); failed != want {
		return fmt.Errorf("only %d of %d connections to %v failed in time; error %v", failed, want, urls, err)
	}
	t.Logf("%d connections failed in %s", want, time.Since(started).Round(time.Millisecond))
	return nil
}
