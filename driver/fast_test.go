package driver

import (
	"errors"
	"fmt"
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Encrypted networks have the fast path by WireGuard's device, and need no other link to the hosts.
func TestFastPathEncrypted(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.secret = cluster.TunnelKey{1}
	h.start(hasty)
	t.Cleanup(func() { h.stop() })
	h.ok(h.create("overlay", []string{"10.1.0.0/16"}, "encrypt=wireguard"))
	h.ok(h.create("gw", []string{"10.2.0.0/16"}, "mode=routed", "encrypt=wireguard"))
	h.run("web", "gw", "10.2.0.2/16")
	want := fmt.Sprint([]kernel.FastLink{
		{Dev: h.store.Intent().Endpoints["web"].PeerName(), Kind: kernel.Veth}, {Dev: "is-v4097", Kind: kernel.VXLAN, Encrypted: []netip.Prefix{netip.MustParsePrefix("10.1.0.0/16")}},
		{Dev: kernel.TunnelLink, Kind: kernel.WireGuard},
	})
	h.await("the fast path by "+want, func() bool { return fmt.Sprint(h.kernel.FastLinks()) == want })
}

// The kernel is told of the links whose packets may take the fast path, and status says why those of others do not.
func TestFastPath(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.create("gw", []string{"10.2.0.0/16"}, "mode=routed"))
	h.ok(h.create("slow", []string{"10.3.0.0/16"}, "mode=routed", "fast=off"))
	h.run("web", "gw", "10.2.0.2/16")
	h.run("db", "slow", "10.3.0.2/16")
	container := h.store.Intent().Endpoints["web"].PeerName()
	expect := func(want string, why ...string) {
		t.Helper()
		h.await("the fast path by "+want+", "+fmt.Sprint(why), func() bool {
			var links []string
			for _, l := range h.kernel.FastLinks() {
				links = append(links, l.Dev)
			}
			var said []string
			for _, n := range h.Networks() {
				said = append(said, n.Fast)
			}
			return fmt.Sprint(links) == want && fmt.Sprint(said) == fmt.Sprint(why)
		})
	}
	expect("[eth0 "+container+" is-v4097]", "on", "on", "fast=off")
	h.kernel.SetCounted(map[netip.Prefix]string{netip.MustParsePrefix("10.2.0.0/16"): "inet own forward"})
	h.loop.Wake()
	expect("[eth0 is-v4097]", "on", "a rule in chain inet own forward has to see each packet", "fast=off")
	h.kernel.SetCounted(nil)
	h.kernel.Fail(-1, "counted", errors.New("no answer"))
	h.loop.Wake()
	expect("[eth0 is-v4097]", "on", "a rule may have to see each packet: no answer", "fast=off")
	h.kernel.Heal()
	h.loop.Wake()
	expect("[eth0 "+container+" is-v4097]", "on", "on", "fast=off")
	h.kernel.Fail(-1, "fast", errors.New("the kernel is locked down"))
	h.loop.Wake()
	expect("[eth0 "+container+" is-v4097]", "the kernel is locked down", "the kernel is locked down", "fast=off")
	h.kernel.Heal()
	h.loop.Wake()
	expect("[eth0 "+container+" is-v4097]", "on", "on", "fast=off")
	h.ok(h.Reset(anyContext))
	expect("[]")
}
