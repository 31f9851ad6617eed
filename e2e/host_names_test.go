//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestHostNames follows the procedures for DNS_LISTEN with real resolvers, on a host that runs no container.
func TestHostNames(t *testing.T) {
	t.Parallel()

	const name = "web.app.isthmus.internal"

	s := newSite(t, lab.Config{Hosts: 2, Systemd: true, Packages: []string{"dnsmasq-base", "systemd-resolved"}})
	h := s.Host(1)
	lookup := func(name, server string, texts ...string) {
		t.Helper()
		awaitPrints(t, h, "docker run --rm --network host "+lab.Image+" nslookup -type=a "+name+" "+server, texts...)
	}

	restartWith(t, h, "DNS_LISTEN=127.0.0.1:7953")
	s.createNetwork(t, "App", strings.Fields("--subnet 10.48.0.0/24 -o vip.web="+webAddr))
	s.createNetwork(t, "secret", strings.Fields("--subnet 10.49.0.0/24 --internal"))
	backend(t, s.Host(2), "hidden", "secret")
	web := run(t, s.Host(2), "web", "App")

	lookup(name, "127.0.0.1:7953", "Address: "+web.ip4+"\n")
	lookup("web.secret.isthmus.internal", "127.0.0.1:7953", "NXDOMAIN")
	lookup("example.com", "127.0.0.1:7953", "REFUSED")

	// Without the socket, only the names of new networks are unknown.
	restartWith(t, h, "docker.source=/dev/null")
	s.createNetwork(t, "late", strings.Fields("--subnet 10.50.0.0/24"))
	awaitProblem(t, h, problem.DNSNoNetworks)
	lookup(name, "127.0.0.1:7953", "Address: "+web.ip4+"\n")
	lookup("web.late.isthmus.internal", "127.0.0.1:7953", "SERVFAIL")

	restartWith(t, h, "docker.source=/var/run")
	lookup("web.late.isthmus.internal", "127.0.0.1:7953", "NXDOMAIN")

	runStep := func(step *manualStep) { step.run(h) }

	sh(t, h, "mkdir -p /etc/dnsmasq.d")
	follow(t, "dns.md", "dnsmasq", runStep, func(*manualStep) {
		sh(t, h, "systemd-run dnsmasq -k --no-resolv --stop-dns-rebind --port 5300 --conf-dir /etc/dnsmasq.d")
	})
	lookup(name, "127.0.0.1:5300", web.ip4)

	// The upstream server answers 192.0.2.1 for every name.
	upstream := s.Host(2).IP().String()
	sh(t, s.Host(2), "systemd-run dnsmasq -k --no-resolv --bind-interfaces --address /#/192.0.2.1 --listen-address "+upstream)
	sh(t, h, "resolvectl dns eth0 "+upstream)

	resolvesBoth := func() {
		t.Helper()
		awaitPrints(t, h, "resolvectl query -4 --cache=no "+name+" example.com", web.ip4, "example.com: 192.0.2.1")
	}

	// systemd-resolved takes a global server from a resolv.conf that it does not manage.
	follow(t, "dns.md", "systemd-resolved", func(*manualStep) { sh(t, h, "echo nameserver 127.0.0.53 >/etc/resolv.conf") }, runStep)
	resolvesBoth()

	follow(t, "dns.md", "systemd-resolved with a global server", func(*manualStep) {
		restartWith(t, h, "DNS_LISTEN=192.168.255.53:7953")
		awaitProblem(t, h, problem.DNSListen)
		awaitPrints(t, h, "resolvectl query -4 --cache=no example.com", "192.0.2.1")

		sh(t, h, `printf '[Resolve]\nDNS=`+upstream+`\n' >/etc/systemd/resolved.conf.d/isthmus.conf; systemctl restart systemd-resolved`)
	}, runStep)
	resolvesBoth()
	s.awaitHealthy(t)
}
