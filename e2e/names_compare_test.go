//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// A dnsScenario is a shell script with one command per line. It runs with Docker's own networks on one host and with
// isthmus networks on another. Containers must get the same results on both.
type dnsScenario struct{ name, script string }

// scenarioCommands defines the shell functions that scenarios use. The output of ask and see is compared.
const scenarioCommands = `
network() { docker network create $network "$@"; } # a Docker bridge or an isthmus network
run() { name=$1; shift; docker run -d --name $name --hostname $name -v /opt/clients:/clients:ro "$@" lab/box box serve; }
ask() { docker exec "$@"; } # in a container, until the answer is right
see() { "$@"; }             # once
long() { printf '%063d.%063d.%063d' 1 2 3; } # a name
id() { docker inspect -f '{{slice .Id 0 12}}' $1; }
inside() { pid=$(docker inspect -f '{{.State.Pid}}' $1); shift; nsenter -t $pid -n "$@"; }
`

var dnsScenarios = []dnsScenario{
	{"one network", `
network app
run web --network app --network-alias www --network-alias shop.example.com
run web2 --network app --network-alias WWW --network-alias $(long)
run proxy --network app --network-alias $(long) $(for n in $(seq 200); do echo --network-alias shop-$n.example.com; done)
run asker --network app --dns $outside
ask asker box query web WEB web.app web.APP nobody.app asker $(id web) $(id web).app
ask asker box query www Www.app shop.example.com shop.example.com.app shop-1.example.com shop-200.example.com
# External names and other record types.
ask asker box query nobody example.com www.example.com
ask asker box query --type PTR,MX,SOA,NS,TXT,CAA,SRV,HTTPS,ANY shop.example.com example.com
# TCP and EDNS.
ask asker box query --tcp --type A,AAAA,PTR,MX,TXT web www nobody example.com
ask asker box query --size 4096 --type A,AAAA,PTR,MX,TXT web www nobody example.com
# Answers that exceed a small packet.
ask asker box query $(long)
ask asker box query --size 1232 $(long)
ask asker /clients/glibc web web.app shop.example.com nobody example.com asker localhost
ask asker /clients/musl web web.app shop.example.com nobody example.com asker localhost
see docker run --rm --network app lab/box box query web
see docker run --rm --network container:asker lab/box box query web example.com`},

	{"container changes", `
network app
run web --network app --network-alias www
run asker --network app
docker rename web new
ask asker box query web new www
ask asker box query --type PTR new
docker network disconnect app new
ask asker box query new www
docker network connect --alias back app new
ask asker box query new www back
docker stop -t 0 new
ask asker box query new back
docker start new
ask asker box query new back
docker pause new
ask asker box query new
docker restart -t 0 asker
ask asker box query new back
docker unpause new
docker rm -f new
ask asker box query new back`},

	{"two networks", `
network one
network two
run db1 --network one --network-alias db --network-alias first
run db2 --network two --network-alias db --network-alias other
docker network connect --alias both one db2
run asker --network two
ask asker box query db other both first
docker network connect one asker
ask asker box query db other both first db.one db.two other.one db2
ask asker box query --type PTR db other db2.two
ask asker /clients/glibc db other
ask asker /clients/musl db other
ask db2 box query db db2 asker
docker network disconnect one asker
ask asker box query db other db.one`},

	{"a project's own network and a shared one", `
docker network create ours
network zone
run db --network ours
run db2 --network zone --network-alias db --network-alias only
run web --network zone
ask web box query db only
docker network connect ours web
ask web box query db only db.zone db.ours db2
ask web box query --type PTR db only
ask web /clients/glibc db`},

	{"internal networks", `
network aaa --internal
network bbb
run db1 --network aaa --network-alias db
run db2 --network bbb --network-alias db
run asker --network aaa
ask asker box query db nobody example.com
ask asker box query --type PTR,MX,TXT db
docker network connect bbb asker
ask asker box query db db.aaa`},

	{"links", `
network one
network two
run db --network one
run db2 --network two --network-alias web
run asker --network two --link db2:x --link db2 --link gone:lost --link db2:db
ask asker box query x X x.two web db2 lost db
docker network connect --link db:x one asker
ask asker box query x x.one x.two db
ask db box query x
docker stop -t 0 db2
ask asker box query x db2 db`},

	{"default bridge too", `
network app
run web --network bridge
run other --network app
docker network connect app web
run asker --network bridge
ask asker /clients/glibc web
docker network connect app asker
ask asker box query web other
ask asker /clients/glibc web other`},

	{"IPv6 and dots", `
network net.work --ipv6 --subnet 10.70.0.0/24 --subnet fd70::/64
run a.b --network net.work --network-alias a
run asker --network net.work
ask asker box query a a.b a.b.net a.b.net.work a.net.work b
ask asker box query --type PTR a
ask asker /clients/glibc a.b
ask asker /clients/musl a.b`},

	{"resolv.conf and hosts", `
network app
run web --network app --network-alias web.example.com --network-alias db.example.com
run search --network app --dns $outside --dns-search example.com --dns-search app
run picky --network app --dns $outside --dns-option ndots:1 --dns-search app
run fixed --network app --add-host web:192.0.2.7 --add-host mail:192.0.2.8
ask search cat /etc/resolv.conf
ask search /clients/glibc web db web.example.com nobody
ask search /clients/musl web db web.example.com nobody
ask search nslookup db
ask picky cat /etc/resolv.conf
ask picky box query web nobody example.com
ask picky /clients/glibc web nobody example.com
ask picky /clients/musl web nobody example.com
ask fixed /clients/glibc web mail
ask fixed /clients/musl web mail
ask fixed box query web mail`},

	{"firewalls in a container", `
network app
run web --network app
run asker --network app --dns $outside
inside asker iptables -P OUTPUT DROP
inside asker iptables -A OUTPUT -m conntrack --ctstate NEW,ESTABLISHED,RELATED -j ACCEPT
ask asker box query web nobody example.com
ask asker box query --tcp web example.com
inside asker iptables -P INPUT DROP
inside asker iptables -A INPUT -m conntrack --ctstate NEW,ESTABLISHED,RELATED -j ACCEPT
ask asker box query web nobody example.com
ask asker box query --tcp web example.com
inside asker iptables -F
inside asker iptables -P INPUT ACCEPT
inside asker iptables -P OUTPUT ACCEPT
inside asker nft add table inet own
inside asker nft 'add chain inet own out { type filter hook output priority 0; policy drop; }'
inside asker nft 'add chain inet own in { type filter hook input priority 0; policy drop; }'
inside asker nft add rule inet own out ct state new,established,related accept
inside asker nft add rule inet own in ct state new,established,related accept
ask asker box query web nobody example.com
ask asker box query --tcp web example.com`},

	{"rules saved and restored", `
network app
run web --network app
run asker --network app --dns $outside
inside asker iptables-save >/tmp/rules
inside asker iptables -t nat -F
inside asker iptables-restore </tmp/rules
ask asker box query web example.com
ask asker box query --tcp web example.com
{ echo flush ruleset; inside asker nft list ruleset; } >/tmp/rules
inside asker nft -f /tmp/rules
ask asker box query web example.com
ask asker box query --tcp web example.com`},

	{"a resolver in the container", `
network app
run web --network app
run asker --network app --dns $outside
inside asker setpriv --reuid 1000 --clear-groups dnsmasq --conf-file=/dev/null --port=5353 --no-hosts --no-resolv --server=127.0.0.11 --pid-file=/tmp/dnsmasq
inside asker iptables -t nat -I OUTPUT -d 127.0.0.11 -p udp --dport 53 -m owner ! --uid-owner 1000 -j REDIRECT --to-ports 5353
ask asker box query web nobody example.com
ask asker /clients/glibc web example.com
ask asker /clients/musl web example.com
kill $(cat /tmp/dnsmasq)`},
}

// TestNamesCompare checks that name resolution in containers gives the same results as with Docker alone.
func TestNamesCompare(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2})
	clients := map[string][]byte{"glibc": compileClient(t, "gcc"), "musl": compileClient(t, "musl-gcc")}
	each(t, s.Hosts(), func(h *lab.Host) error {
		for name, program := range clients {
			if err := h.WriteFile("/opt/clients/"+name, string(program), 0o755); err != nil {
				return err
			}
		}
		_, err := h.Docker(t.Context(), "run", "-d", "--name", "outside", "--network", "host", lab.Image, "box", "dns")
		return err
	})
	var parts []part
	for _, c := range dnsScenarios {
		parts = append(parts, part{c.name, func(t *testing.T) { c.compare(t, s.Host(1), s.Host(2)) }})
	}
	runAllParts(t, parts)
}

// compileClient builds a program that resolves names with the getaddrinfo function of a C library.
func compileClient(t *testing.T, compiler string) []byte {
	t.Helper()
	file := filepath.Join(t.TempDir(), "client")
	if out, err := exec.CommandContext(t.Context(), compiler, "-static", "-o", file, "testdata/client.c").CombinedOutput(); err != nil {
		t.Fatalf("%s: %v: %s", compiler, err, out)
	}
	program, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return program
}

// compare runs the script on both hosts at the same time.
func (c dnsScenario) compare(t *testing.T, alone, isthmus *lab.Host) {
	defer each(t, []*lab.Host{alone, isthmus}, clearHost)
	answers := make(chan string, 100)
	failed := make(chan error, 1)
	go func() {
		defer close(answers)
		failed <- c.run(func(line string, compared bool) error {
			out, err := runLine(t, alone, "", line)
			if compared {
				answers <- out
			}
			return err
		})
	}()
	err := c.run(func(line string, compared bool) error {
		var want string
		if compared {
			want = <-answers
		}
		for started := time.Now(); ; {
			out, err := runLine(t, isthmus, "-d "+driverName+" --ipam-driver "+driverName, line)
			if err != nil || !compared || out == want {
				return err
			}
			if !strings.HasPrefix(line, "ask ") || time.Since(started) > timeoutFor(nameTime) {
				t.Errorf("%s\n%s\nwith Docker alone:\n%s", line, out, want)
				return nil
			}
		}
	})
	if err != nil {
		t.Errorf("with isthmus: %v", err)
	}
	if err := <-failed; err != nil {
		t.Errorf("with Docker alone: %v", err)
	}
}

// run calls do for each line of the script.
func (c dnsScenario) run(do func(line string, compared bool) error) error {
	for line := range strings.Lines(strings.TrimSpace(c.script)) {
		if line = strings.TrimSpace(line); strings.HasPrefix(line, "#") {
			continue
		}
		if err := do(line, strings.HasPrefix(line, "ask ") || strings.HasPrefix(line, "see ")); err != nil {
			return err
		}
	}
	return nil
}

// runLine runs a line on a host and returns its output, with addresses and IDs replaced by names. A failure inside a
// container counts as output.
func runLine(t *testing.T, h *lab.Host, network, line string) (string, error) {
	const known = `docker inspect -f '{{$c := .}}{{slice .Id 0 12}} {{.Name}} {{range $n, $e := .NetworkSettings.Networks}}
		{{with $e.IPAddress}}{{.}} {{$c.Name}}@{{$n}} {{end}}{{with $e.GlobalIPv6Address}}{{.}} {{$c.Name}}@{{$n}} {{end}}{{end}}' $(docker ps -aq)`
	script := fmt.Sprintf("outside=%s network='%s'\n%s", h.IP(), network, scenarioCommands)
	if strings.HasPrefix(line, "ask ") {
		line += " 2>&1 || echo status $?"
	}
	out, err := h.Exec(t.Context(), "sh", "-euc", script+line+"\necho '=='\n"+known)
	if err != nil {
		return "", err
	}
	out, names, _ := strings.Cut(out, "==\n")
	called := map[string]string{h.IP().String(): "HOST"}
	for list := strings.Fields(names); len(list) > 1; list = list[2:] {
		called[list[0]] = list[1]
	}
	var lines []string
	for line := range strings.Lines(out) {
		var words, found []string
		for word := range strings.FieldsSeq(line) {
			if name, ok := called[strings.TrimSuffix(word, ".")]; ok {
				found = append(found, name)
			} else {
				words = append(words, word)
			}
		}
		slices.Sort(found) // the order of answers is random
		lines = append(lines, strings.Join(append(words, found...), " "))
	}
	return strings.Join(lines, "\n"), nil
}

// clearHost removes the containers and networks that a scenario created.
func clearHost(h *lab.Host) error {
	const containers = `docker ps -a --format '{{.Names}}' | grep -vx outside | xargs -r docker rm -f`
	if _, err := h.Exec(context.Background(), "sh", "-c", containers); err != nil {
		return err
	}
	networks, err := h.Docker(context.Background(), "network", "ls", "--filter", "type=custom", "--format", "{{.Name}}")
	for name := range strings.FieldsSeq(networks) {
		if err == nil && name != "docker_gwbridge" {
			err = removeNetwork(h, name)
		}
	}
	return err
}
