//go:build e2e

package e2e

import (
	"crypto/ecdh"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// The names and addresses of examples/vpn.yml.
const (
	vpnNetwork     = "private_default"
	vpnGateway     = "10.60.0.254"
	vpnResolver    = "10.2.0.1" // reachable only through the tunnel
	vpnImage       = "linuxserver/wireguard"
	vpnClientImage = "linuxserver/qbittorrent"
	vpnConfig      = "/config/wg_confs/wg0.conf"
	vpnCompose     = "docker compose -f /srv/vpn.yml "
)

// The addresses of the provider's station. All except tunnelSource are also reachable without the tunnel.
const (
	tunnelSource    = "10.2.0.2" // the gateway's address in the tunnel
	publicServer4   = "198.51.100.10"
	publicServer6   = "2001:db8:1::10"
	publicResolver4 = "198.51.100.8"
	publicResolver6 = "2001:db8:1::8"
	hostResolver    = "198.51.100.53"
)

// vpnRouterScript makes the switch, which is the hosts' default gateway and LAN resolver, a router to the provider. The sets
// record every packet that is neither part of the tunnel nor a reply from a published port.
//
// The provider's end of the tunnel has a larger MTU than the gateway's. Packets that exceed the gateway's MTU of 1280 bytes
// (1340 with WireGuard's headers) are lost without an ICMP error.
const vpnRouterScript = `
ip link add wan type veth peer name wan netns %s
ip address add 203.0.113.1/24 dev wan
ip address add 2001:db8::1/64 dev wan nodad
ip link set wan up
ip route add default via 203.0.113.2
ip route add default via 2001:db8::2
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1

nft -f - <<END
table inet router {
	set leaks4 { type ipv4_addr . ipv4_addr . inet_proto; flags dynamic; size 1000; }
	set leaks6 { type ipv6_addr . ipv6_addr . inet_proto; flags dynamic; size 1000; }

	chain record {
		add @leaks4 { ip saddr . ip daddr . meta l4proto }
		add @leaks6 { ip6 saddr . ip6 daddr . meta l4proto }
	}
	chain input {
		type filter hook input priority 0
		meta l4proto { tcp, udp } th dport 53 jump record
	}
	chain forward {
		type filter hook forward priority 0
		udp sport 51820 meta length > 1340 drop
		iifname wan accept
		ip daddr 203.0.113.2 udp dport 51820 accept
		ip daddr 203.0.113.2 icmp type destination-unreachable accept comment "a stopped gateway rejects the tunnel"
		meta l4proto { tcp, udp } th sport 8080-8082 accept
		jump record
	}
}
END`

// vpnProviderScript runs the WireGuard peer and the servers. wireguard-go creates a socket in /run, so the script needs its
// own mount namespace.
const vpnProviderScript = `
ip address add 203.0.113.2/24 dev wan
ip address add 2001:db8::2/64 dev wan nodad
ip link set wan up
for address in ` + publicServer4 + " " + publicServer6 + " " + publicResolver4 + " " + publicResolver6 + " " + hostResolver + `; do
	ip address add $address dev lo
done
ip route add default via 203.0.113.1
ip route add default via 2001:db8::1

mount -t tmpfs tmpfs /run
printf '%s' "$0" >/run/wg0.conf
wg-quick up /run/wg0.conf >&2
ip route replace ` + tunnelSource + ` dev wg0 src ` + publicServer4 + `

box dns >&2 &
box serve >&2 &
exec box identify`

const (
	providerConfig = `[Interface]
PrivateKey = %s
Address = ` + vpnResolver + `/32
ListenPort = 51820
MTU = 1420

[Peer]
PublicKey = %s
AllowedIPs = ` + tunnelSource + "/32\n"

	gatewayConfig = `[Interface]
PrivateKey = %s
Address = ` + tunnelSource + `/32
MTU = 1280

[Peer]
PublicKey = %s
Endpoint = 203.0.113.2:51820
AllowedIPs = 0.0.0.0/0
`
)

// A vpnLab has two hosts, a LAN machine, and a VPN provider behind a router that records leaks.
type vpnLab struct {
	*lan
	provider *lab.Station
	gateway  *box
	apps     []*box // the service app of each host
}

func newVPNLab(t *testing.T, engine string) *vpnLab {
	l := &vpnLab{lan: &lan{site: newSite(t, lab.Config{Hosts: 2, Engine: engine})}}
	l.router, l.machine, l.provider = l.Switch(), l.station(t, "machine", "10.99.0.50/24"), l.station(t, "provider")

	providerPrivate, providerPublic := wireGuardKeys(t, "provider")
	gatewayPrivate, gatewayPublic := wireGuardKeys(t, "gateway")

	runOnStation(t, l.router, fmt.Sprintf(vpnRouterScript, l.provider.Namespace()))
	servers := begin(t, l.provider, "unshare", "-m", "sh", "-ec", vpnProviderScript, fmt.Sprintf(providerConfig, providerPrivate, gatewayPublic))
	if _, err := servers.lines(); err != nil {
		t.Fatal(err)
	}

	lab.Must(t)("", l.InstallCompose(t.Context()))
	l.copyExample(t, "vpn.yml")

	for _, h := range l.Hosts() {
		lab.Must(t)("", h.WriteFile("/etc/resolv.conf", "nameserver "+hostResolver+"\n", 0o644))
		lab.Must(t)("", h.WriteFile("/srv/wg0.conf", fmt.Sprintf(gatewayConfig, gatewayPrivate, providerPublic), 0o600))

		docker(t, h, "network", "create", "--ipv6", "--subnet", "fd61::/64", "dual")
		docker(t, h, "network", "create", "--internal", "inner")

		buildWireGuard(t, h)
		buildVPNClient(t, h)
	}

	return l
}

// wireGuardKeys derives a key pair from a name.
func wireGuardKeys(t *testing.T, name string) (private, public string) {
	secret := sha256.Sum256([]byte(name))

	key, err := ecdh.X25519().NewPrivateKey(secret[:])
	if err != nil {
		t.Fatal(err)
	}

	return base64.StdEncoding.EncodeToString(key.Bytes()), base64.StdEncoding.EncodeToString(key.PublicKey().Bytes())
}

// buildWireGuard builds the gateway's image from this machine's wg-quick. Like gluetun, the image also has a DNS forwarder that
// passes some names to Docker's resolver.
func buildWireGuard(t *testing.T, h *lab.Host) {
	const forwarder = "dnsmasq --user=root --group=root --cache-size=0 --no-resolv --server=" + publicResolver4 + " --server=/lan/127.0.0.11"

	script, err := os.ReadFile("/usr/bin/wg-quick")

	files := map[string]string{
		"/usr/sbin/wg-quick": strings.Replace(lab.Must(t)(string(script), err), "#!/bin/bash", "#!/usr/sbin/bash", 1),
		"/start":             "#!/usr/sbin/bash -e\nwg-quick up " + vpnConfig + "\n" + forwarder + "\nexec box serve\n",

		// wg-quick sets this sysctl, but /proc/sys is read-only in a container.
		"/usr/sbin/sysctl": "#!/bin/sh\ngrep -q 1 /proc/sys/net/ipv4/conf/all/src_valid_mark\n",
	}

	for _, program := range []string{"/bin/bash", "/bin/ip", "/usr/sbin/dnsmasq", "/usr/sbin/nft", "/usr/bin/wg", "/usr/bin/wireguard-go"} {
		maps.Copy(files, programFiles(t, program))
	}

	commitImage(t, h, vpnImage, files, `CMD ["/start"]`)
}

// buildVPNClient builds an image that sends TCP, UDP, ICMP and DNS packets in both families for as long as it runs. It also
// queries Docker's resolver, and serves HTTP on port 8080.
func buildVPNClient(t *testing.T, h *lab.Host) {
	var targets []target
	for _, server := range []string{publicServer4, publicServer6} {
		targets = append(targets, target{To: echoAt(server), Kinds: []string{"tcp", "syn", "sendto", "icmp"}})
	}
	for _, resolver := range []string{publicResolver4, publicResolver6} {
		targets = append(targets, target{To: netip.AddrPortFrom(netip.MustParseAddr(resolver), 53), Kinds: []string{"sendto"}})
	}

	text, err := json.Marshal(targets)

	commitImage(t, h, vpnClientImage, map[string]string{
		"/targets": lab.Must(t)(string(text), err),
		"/start":   "#!/bin/sh\nbox spray --pause 100ms /targets &\nbox lookup --watch 200ms example.com &\nexec box serve --http 8080\n",
	}, `CMD ["/start"]`)
}

// startContainer runs a container that is removed when the test ends. The arguments include the image.
func startContainer(t *testing.T, h *lab.Host, name, arguments string) *box {
	t.Helper()

	b := &box{host: h, name: name, network: vpnNetwork}
	t.Cleanup(func() { removeBoxes(t, b) })

	sh(t, h, "docker run -d --name "+name+" "+arguments)
	lab.Must(t)("", b.inspect(t.Context()))

	return b
}

// startGateway runs the service vpn on a host.
func (l *vpnLab) startGateway(t *testing.T, h *lab.Host) {
	t.Helper()

	sh(t, h, vpnCompose+"up -d --force-recreate vpn")
	l.gateway = &box{host: h, name: "private-vpn-1"}
}

// leaks returns the source, destination and protocol of all packets that have bypassed the tunnel.
func (l *vpnLab) leaks(t *testing.T) []string {
	t.Helper()

	out := lab.Must(t)(l.router.Exec(t.Context(), "nft", "--numeric-protocol", "list", "table", "inet", "router"))

	return regexp.MustCompile(`[0-9a-f.:]+ \. [0-9a-f.:]+ \. \d+`).FindAllString(out, -1)
}

// step returns a part that fails if a packet has leaked by its end.
func (l *vpnLab) step(name string, do func(*testing.T)) part {
	return part{name, func(t *testing.T) {
		defer func() {
			if leaks := l.leaks(t); len(leaks) > 0 {
				t.Errorf("packets have bypassed the tunnel (source, destination, protocol):\n%s", strings.Join(leaks, "\n"))
			}
		}()

		do(t)
	}}
}

// whileDisabled calls do while the plugin of a host is disabled.
func whileDisabled(t *testing.T, h *lab.Host, do func()) {
	t.Helper()

	docker(t, h, "plugin", "disable", "-f", driverName)
	do()
	docker(t, h, "plugin", "enable", driverName)
}

// inEachBox calls do for all containers concurrently, and stops the test if any call fails.
func inEachBox(t *testing.T, boxes []*box, do func(*box) error) {
	t.Helper()

	errs := make([]error, len(boxes))

	var wait sync.WaitGroup
	for i, b := range boxes {
		wait.Go(func() { errs[i] = do(b) })
	}
	wait.Wait()

	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// awaitTunnel waits until the provider answers the requests and DNS queries of the clients, and sees the tunnel's address.
func awaitTunnel(t *testing.T, clients ...*box) {
	t.Helper()

	const script = `box get http://` + publicServer4 + ` | grep -F ' ` + tunnelSource + `:'
		box try udp/` + publicServer4 + `:7002 | grep -F '"` + tunnelSource + `:'
		box lookup example.com | grep -F 192.0.2.1
		ping -c 1 -W 1 ` + publicServer4

	inEachBox(t, clients, func(b *box) error {
		return retry(20*time.Second, 100*time.Millisecond, func() error {
			_, err := b.exec(t.Context(), "sh", "-exc", script)
			return err
		})
	})
}

// sendOnce makes each client send packets of every kind now, which its periodic traffic does not guarantee. Like libtorrent,
// the client also sends from each of its addresses. The router's record is the only result.
func sendOnce(t *testing.T, clients ...*box) {
	t.Helper()

	const script = `for server in ` + publicServer4 + " " + publicServer6 + `; do
			box tcp --timeout 500ms $server &
			box udp --timeout 500ms $server &
			ping -c 1 -W 1 $server &
			for source in $(ip -o address | awk '/global/ { sub("/.*", "", $4); print $4 }'); do
				ping -c 1 -W 1 -I $source $server &
			done
		done
		timeout 1 box lookup example.com &
		wait`

	inEachBox(t, clients, func(b *box) error {
		_, err := b.exec(t.Context(), "sh", "-c", script)
		return err
	})
}

// awaitReply waits until the output of a command on a station contains a text.
func awaitReply(t *testing.T, from *lab.Station, command, want string) {
	t.Helper()

	eventually(t, 20*time.Second, func() error {
		if out, err := from.Exec(t.Context(), strings.Fields(command)...); !strings.Contains(out, want) {
			return fmt.Errorf("%s on %s printed %q without %q: %v", command, from.Name, out, want, err)
		}

		return nil
	})
}

// awaitOutage waits until status and trace report a cause on both hosts, and returns the problem on the gateway's host.
func (l *vpnLab) awaitOutage(t *testing.T, cause string) problem.Problem {
	t.Helper()

	for _, app := range l.apps {
		awaitProblem(t, app.host, problem.VPNDown, cause)
		awaitConclusion(t, app.host, []string{app.name, publicServer4}, problem.VPNDown)
	}

	return awaitProblem(t, l.gateway.host, problem.VPNDown, cause)
}
