//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestServiceLimits tests forwarded connections to service addresses, and the workarounds for the limits in docs/services.md.
func TestServiceLimits(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2, Engine: policyEngine})
	buildNginx(t, s.Host(1))

	const subnets = "--subnet 10.48.0.0/24 --ipv6 --subnet fd48::/64"
	s.createNetwork(t, "app", strings.Fields(subnets+" -o vip.web="+webAddr+" -o vip.dual=10.48.0.201,fd48::201"))

	for i, mode := range []string{"vxlan", "routed"} {
		t.Run("forwarding-"+mode, func(t *testing.T) { forwardsToServices(t, s, 40+i, mode) })
	}

	runAllParts(t, []part{
		s.part("own-name", backendUsesOwnName),
		s.part("ipv4-server", serverListensOnIPv4),
		s.part("own-firewall", clientReloadsFirewall),
		s.part("failed-host", proxySurvivesFailedHost), // This part must be last, because the host stays off.
	})
}

// runInSandbox runs a script with the programs of the host in the network namespace of the container.
func (b *box) runInSandbox(t *testing.T, script string) string {
	t.Helper()
	return lab.Must(t)(b.host.Exec(t.Context(), "sh", "-c", b.inSandbox()+`sh -ec "$0"`, script))
}

// startBehind starts a container whose packets another container forwards and masquerades, as a VPN server does.
func startBehind(t *testing.T, forwarder *box) *box {
	const up = "ip link set inner up; ip addr add 10.202.0.%[1]d/24 dev inner; ip addr add fd21::%[1]d/64 dev inner nodad"

	inner := &box{host: forwarder.host, name: "inner"}
	docker(t, inner.host, "run", "-d", "--name", inner.name, "--network", "none", lab.Image, "box", "serve")
	t.Cleanup(func() { removeBoxes(t, inner) })

	forwarder.runInSandbox(t, `sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
		ip link add inner type veth peer name inner netns $(docker inspect -f '{{.State.Pid}}' inner)
		nft 'add table inet vpn; add chain inet vpn out { type nat hook postrouting priority 100; }'
		nft 'add rule inet vpn out oifname "eth*" meta l4proto { tcp, udp } masquerade'`)

	forwarder.runInSandbox(t, fmt.Sprintf(up, 1))
	inner.runInSandbox(t, fmt.Sprintf(up, 2))
	inner.runInSandbox(t, "ip route add default via 10.202.0.1; ip route add default via fd21::1")

	return inner
}

func forwardsToServices(t *testing.T, s *site, number int, mode string) {
	addrs := []string{fmt.Sprintf("10.%d.0.200", number), fmt.Sprintf("fd%d::200", number)}
	args := fmt.Sprintf("--subnet 10.%[1]d.0.0/24 --ipv6 --subnet fd%[1]d::/64 -o mode=%s", number, mode)

	// The second host lacks the option, so its containers send packets to the service address untranslated.
	s.createNetwork(t, mode, strings.Fields(args+" -o vip.web="+strings.Join(addrs, ",")), s.Host(1))
	s.createNetwork(t, mode, strings.Fields(args), s.Host(2))
	t.Cleanup(func() { s.removeNetwork(t, mode) })

	vpn := restricted(t, s.Host(1), "vpn", mode, []string{"allow_to=web:7000 web:7000/udp"})
	inner := startBehind(t, vpn)

	for _, addr := range addrs {
		awaitPrints(t, inner.host, "docker exec inner box tcp "+addr, "connection refused")
	}

	restricted(t, s.Host(2), "far", mode, []string{"alias=web", "allow_from=vpn:7000 vpn:80"})

	var attempts []attempt
	for _, addr := range addrs {
		// The backend's list denies UDP, and the forwarder's list denies HTTP.
		attempts = append(attempts, allowed(inner, addr, "tcp:7000"), denied(inner, addr, "udp"), denied(inner, addr, "http:80"))
	}

	if mode == "vxlan" { // Containers in routed mode have no neighbors.
		neighbor := restricted(t, s.Host(2), "neighbor", mode, []string{"allow_to=vpn " + strings.Join(addrs, " ")})

		for i, via := range []string{vpn.ip4, vpn.ip6} {
			neighbor.runInSandbox(t, "ip route add "+addrs[i]+" via "+via)
			attempts = append(attempts, allowed(neighbor, via, "tcp:7000"), denied(neighbor, addrs[i], "tcp:7000"))
		}
	}

	checkAttempts(t, attempts...)
}

// nginxInApp starts nginx with a configuration in the network app.
func nginxInApp(t *testing.T, h *lab.Host, name, config, flags string) {
	t.Helper()

	lab.Must(t)("", h.WriteFile("/etc/"+name+".conf", config, 0o644))
	sh(t, h, fmt.Sprintf("docker run -d --name %[1]s --network app -v /etc/%[1]s.conf:/etc/nginx/conf.d/default.conf:ro %s nginx:alpine", name, flags))
	t.Cleanup(func() { h.Docker(context.Background(), "rm", "-f", name) })
}

func backendUsesOwnName(t *testing.T, s *site) {
	const requests = "for i in $(seq 30); do wget -qO- http://$0/; done | cut -d ' ' -f 1 | sort -u"

	h := s.Host(1)
	plain := backend(t, h, "plain", "app")

	// The server listens on all addresses. It could not bind to its host name either, because Docker Engine 28 writes an
	// IPv4-mapped address into /etc/hosts (moby, libnetwork/endpoint.go).
	nginxInApp(t, h, "named", `server { listen 80; listen [::]:80; return 200 "named\n"; }`, "--network-alias web --hostname web")
	awaitPrints(t, h, "docker exec plain sh -c 'for i in $(seq 30); do box get http://web/; done'", "plain", "named")

	for name, target := range map[string]string{plain.name: "127.0.0.1", "named": "web"} {
		if got := docker(t, h, "exec", name, "sh", "-c", requests, target); got != name {
			t.Errorf("the requests of %s to %s were answered by %q", name, target, got)
		}
	}
}

func serverListensOnIPv4(t *testing.T, s *site) {
	h := s.Host(1)
	client := restricted(t, h, "client", "app", nil)

	nginxInApp(t, h, "server", "server { listen 80; listen 81; listen [::]:81; return 200 $server_addr; }", "--network-alias web --network-alias dual")
	awaitPrints(t, h, "docker exec client box get http://[fd48::201]:81/", "status=0")

	// The delay comes from the retry of a refused connection, so count the refusals instead of measuring time.
	client.runInSandbox(t, `nft 'add table ip6 resets; add chain ip6 resets in { type filter hook input priority 0; }
		add rule ip6 resets in tcp flags & rst == rst counter'`)

	isRefused := func() bool {
		return !strings.Contains(client.runInSandbox(t, "nft list table ip6 resets"), "packets 0 ")
	}

	for _, url := range []string{"http://web/", "http://dual:81/", "http://[fd48::201]:81/"} {
		client.must(t, "box", "get", "--timeout", "30s", url)

		if isRefused() {
			t.Errorf("a connection to %s was refused", url)
		}
	}

	if out, _ := client.exec(t.Context(), "nslookup", "-type=aaaa", "web."); strings.Contains(out, "fd48:") {
		t.Errorf("a service without an IPv6 address resolves to one:\n%s", out)
	}

	awaitPrints(t, h, "docker exec client box get http://[fd48::201]/", "connection refused")
	if !isRefused() {
		t.Error("the refusal by a server without IPv6 was not counted")
	}
}

func clientReloadsFirewall(t *testing.T, s *site) {
	const reload = "nft 'add table inet filter; delete table inet filter; add table inet filter { chain input { type filter hook input priority 0; }; }'"

	client := restricted(t, s.Host(1), "client", "app", nil)
	far := backend(t, s.Host(2), "far", "app")
	awaitBackends(t, client, "web", far)

	// A table that was restored has a new handle.
	handle := func() string { return client.runInSandbox(t, "nft -a list table inet isthmus_services | grep ^table") }
	before := handle()

	for range 2 {
		client.runInSandbox(t, reload)
		lab.Must(t)("", checkBackends(t, client, "web", far))
	}

	if after := handle(); after != before {
		t.Errorf("the table has changed from %q to %q", before, after)
	}

	client.runInSandbox(t, "nft flush ruleset")
	awaitBackends(t, client, webAddr, far)
}

func proxySurvivesFailedHost(t *testing.T, s *site) {
	const config = `
		server { listen 80; location / { proxy_pass http://web; } }
		server {
			listen 81;
			resolver 127.0.0.11 valid=2s;
			proxy_connect_timeout 2s;
			set $backend tasks.web;
			location / { proxy_pass http://$backend; }
		}`

	h := s.Host(1)
	backend(t, h, "near", "app")
	far := run(t, s.Host(2), "far", "app", "--network-alias", "web")
	nginxInApp(t, h, "proxy", config, "")

	for _, port := range []string{"80", "81"} {
		awaitPrints(t, h, "docker exec proxy sh -c 'for i in $(seq 10); do box get http://127.0.0.1:"+port+"; done'", "near", "far")
	}

	lab.Must(t)("", far.host.PowerOff(t.Context()))

	// The requests continue until the failed backend has been removed.
	proxy := &box{host: h, name: "proxy"}
	out := proxy.runInSandbox(t, `for i in $(seq 300); do
			nft list table inet isthmus_services | grep -qwF `+far.ip4+` || break
			for port in 80 81; do
				(box get --timeout 60s http://127.0.0.1:$port 2>&1 || echo FAILED) &
			done
			sleep 0.2
		done
		wait`)

	answers := strings.Count(out, "near")
	if answers == 0 || strings.Contains(out, "FAILED") {
		t.Errorf("the requests between the failure and its detection returned:\n%s", out)
	}
	t.Logf("%d requests succeeded", answers)
}
