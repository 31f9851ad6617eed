//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestNamesRestart checks that a name resolves correctly or fails while the plugin is away. The client's second network and the
// external DNS server both have other addresses for the names of the remote container.
func TestNamesRestart(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine(policyEngine)})
	h, other := s.Host(1), s.Host(2)

	s.createNetwork(t, "app", []string{"--subnet", "10.90.0.0/24"})
	s.createNetwork(t, "shared", []string{"--subnet", "10.91.0.0/24"})
	docker(t, h, "run", "-d", "--name", "outside", "--network", "host", lab.Image, "box", "dns")

	for name, compiler := range map[string]string{"glibc": "gcc", "musl": "musl-gcc"} {
		lab.Must(t)("", h.WriteFile("/opt/clients/"+name, string(compileClient(t, compiler)), 0o755))
	}

	db := run(t, other, "ours", "app", "--network-alias", "db", "--network-alias", "shop.example.com")
	run(t, h, "theirs", "shared", "--network-alias", "db")
	near := run(t, h, "near", "app")
	asker := run(t, h, "asker", "app", "--dns", fmt.Sprint(h.IP()), "--dns-search", "lan", "--link", "ours:sql", "-v", "/opt/clients:/clients")
	docker(t, h, "network", "connect", "shared", asker.name)

	const external = "192.0.2.1"
	remote := []string{"db", "DB.app", "sql", "shop.example.com"}
	others := map[string]string{"near": near.ip4, "near.app": near.ip4, "example.com": external, "printer": external, "db.example.com": external}

	pid := asker.pid(t)
	tables := "nsenter -n -t " + pid + " nft list tables"
	awaitPrints(t, h, tables, "isthmus_names")
	asker.awaitLookup(t, "db", db.ip4)

	if out := asker.must(t, "/clients/glibc", "db", "printer.lan"); !strings.Contains(out, db.ip4) || !strings.Contains(out, external) {
		t.Fatalf("glibc finds %s", out)
	}

	w := asker.watch(t, remote...)
	awaitRemote := func(t *testing.T) {
		for _, name := range remote {
			eventually(t, time.Minute, func() error { return w.now(name, db.ip4) })
		}
	}

	checkAbsence := func(t *testing.T) {
		for name, want := range others {
			for _, protocol := range []string{"--tcp=false", "--tcp"} {
				eventually(t, 30*time.Second, func() error {
					if out := asker.must(t, "box", "query", "--type", "A", protocol, name); !strings.Contains(out, want) {
						return fmt.Errorf("%s with %s: %s", name, protocol, out)
					}

					return nil
				})
			}
		}

		out := asker.must(t, slices.Concat([]string{"box", "query", "--type", "A", "--tcp"}, remote)...)
		if strings.Count(out, "no answer") != len(remote) {
			t.Errorf("over TCP: %s", out)
		}

		// glibc tries the search domain next.
		out = asker.must(t, "sh", "-c", "RES_OPTIONS='timeout:1 attempts:1' /clients/glibc db & /clients/musl db; wait")
		if strings.Contains(out, external) || strings.Contains(out, "10.9") {
			t.Errorf("the C libraries found %s", out)
		}
	}

	const disable, enable = "docker plugin disable -f isthmus", "docker plugin enable isthmus"

	runParts(t, []part{
		{"killed", func(t *testing.T) { kill(t, h); awaitRemote(t) }},
		{"disabled", func(t *testing.T) { sh(t, h, disable); checkAbsence(t); sh(t, h, enable); awaitRemote(t) }},
		{"stalled", func(t *testing.T) {
			plugin := pluginPID(t, h)
			sh(t, h, "kill -STOP "+plugin)
			checkAbsence(t)
			sh(t, h, "kill -CONT "+plugin)
			awaitRemote(t)
		}},
		{"alone", func(t *testing.T) {
			sh(t, h, disable)
			sh(t, other, disable)
			sh(t, h, enable)
			awaitPrints(t, h, "docker exec asker box query --ttl --type A near", "NOERROR 2")
			checkAbsence(t)
			sh(t, other, enable)
			awaitRemote(t)
		}},
	})

	for _, name := range remote {
		history, err := w.history(name)
		lab.Must(t)("", err)

		for _, f := range history {
			if err := f.is([]string{db.ip4}); err != nil && !strings.Contains(f.Code, "timeout") {
				t.Error(err)
			}
		}
	}

	awaitRemoval := func() {
		eventually(t, time.Minute, func() error {
			if out := sh(t, h, tables); strings.Contains(out, "isthmus") {
				return fmt.Errorf("the container has these tables:\n%s", out)
			}

			return nil
		})
	}

	setPlugin(t, h, "NAMES=off")
	awaitRemoval()
	setPlugin(t, h, "NAMES=on")
	awaitPrints(t, h, tables, "isthmus_names")

	docker(t, h, "network", "disconnect", "app", asker.name)
	awaitRemoval()
}
