package driver

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// unwatched is a kernel that sends no change notifications.
type unwatched struct{ kernel.Kernel }

func (unwatched) Watch(ctx context.Context, _ chan<- struct{}) error {
	<-ctx.Done()
	return nil
}

// TestNewTunnelKeyIsPublished checks that the key of a new WireGuard device is published immediately rather than at the
// next periodic reconcile.
func TestNewTunnelKeyIsPublished(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.driverKernel = unwatched{h.kernel}
	h.secret = cluster.WireGuardKey{1}
	rare := fastIntervals
	rare.Resync, rare.SandboxScan, rare.orphanScan = time.Hour, time.Hour, time.Hour
	h.start(rare)
	t.Cleanup(func() { h.stop() })
	h.ok(h.CreateNetwork(t.Context(), request("app", []string{"10.1.0.0/16"}, "encrypt=wireguard")))
	published := func() bool {
		key, _ := h.kernel.WireGuardKey()
		h.gossip.mu.Lock()
		defer h.gossip.mu.Unlock()
		return key != cluster.WireGuardKey{} && slices.ContainsFunc(h.gossip.published, func(r cluster.Record) bool { return r.Tunnel.Key == key })
	}
	h.await("the key is published", published)
	h.kernel.Delete(kernel.Link{Name: kernel.WireGuardLink}.Key())
	h.loop.Wake()
	h.await("the key of the next device is published", published)
}

// TestEncryptAll checks that with ENCRYPT=on, every new network that carries traffic between hosts is encrypted unless
// the user opts out.
func TestEncryptAll(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.secret, h.encrypt = cluster.WireGuardKey{1}, true
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	h.createOnHost2(cluster.Definition{Mode: "vxlan"}, "10.9.0.0/16")
	for i, c := range []struct {
		options []string
		want    string
	}{
		{nil, "wireguard"},
		{[]string{"mode=routed"}, "wireguard"},
		{[]string{"mode=host-gw"}, "wireguard"},
		{[]string{"mode=host-gw", "fallback=none"}, "wireguard"},
		{[]string{"mode=host-gw", "fallback=ipip"}, "create network: option fallback=ipip does not work with encryption; omit fallback; " +
			"the network is encrypted by default because this host has the setting ENCRYPT=on, so add -o encrypt=off only if plaintext is acceptable"},
		{[]string{"mode=host-gw", "fallback=ipip", "encrypt=off"}, "off"},
		{[]string{"encrypt=off"}, "off"},
		{[]string{"mode=macvlan", "parent=eth0"}, "off"},
		{nil, "off"}, // 10.9.0.0/16, which host2 created
	} {
		name := fmt.Sprint("n", i+1)
		r := request(name, []string{fmt.Sprintf("10.%d.0.0/16", i+1)}, c.options...)
		r.IPv4Data[0].Gateway = fmt.Sprintf("10.%d.0.1/16", i+1)
		err := h.CreateNetwork(t.Context(), r)
		got := h.store.Intent().Networks[name].Def.Encrypt
		if err != nil {
			got = err.Error()
		}
		if got != c.want {
			t.Errorf("%v: %s, want %s", c.options, got, c.want)
		}
	}
}

// TestNoTunnelDevice checks that only encrypted networks are rejected if the WireGuard device cannot be created.
func TestNoTunnelDevice(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.secret = cluster.WireGuardKey{1}
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	h.kernel.Fail(-1, "add link "+kernel.WireGuardLink, errors.New("UDP port 8476 is held"))
	for i, mode := range []string{"mode=vxlan", "mode=host-gw"} {
		r := request("secret", []string{"10.1.0.0/16"}, mode, "encrypt=wireguard")
		r.IPv4Data[0].Gateway = "10.1.0.1/16"
		if err := h.CreateNetwork(t.Context(), r); !strings.Contains(errorText(err), "8476 is held") || h.HasNetwork("secret") {
			t.Errorf("%s: %v", mode, err)
		}
		h.ok(h.create(mode, []string{fmt.Sprintf("10.%d.0.0/16", i+2)}))
	}
}

// Encrypted networks use the fast path through the WireGuard device and need no other uplink.
func TestFastPathEncrypted(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.secret = cluster.WireGuardKey{1}
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	h.ok(h.create("overlay", []string{"10.1.0.0/16"}, "encrypt=wireguard"))
	h.ok(h.create("gw", []string{"10.2.0.0/16"}, "mode=routed", "encrypt=wireguard"))
	h.run("web", "gw", "10.2.0.2/16")
	want := fmt.Sprint([]kernel.FastLink{
		{Dev: h.store.Intent().Endpoints["web"].PeerName(), Kind: kernel.Veth}, {Dev: "is-v4097", Kind: kernel.VXLAN, Encrypted: []netip.Prefix{netip.MustParsePrefix("10.1.0.0/16")}},
		{Dev: kernel.WireGuardLink, Kind: kernel.WireGuard},
	})
	h.await("the fast path by "+want, func() bool { return fmt.Sprint(h.kernel.FastLinks()) == want })
}

// The fast path ends before Docker learns that the last network is removed.
func TestFastPathEndsWithLastNetwork(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("only", []string{"10.1.0.0/16"}))
	h.await("the fast path", func() bool { return len(h.kernel.FastLinks()) > 0 })

	h.ok(h.delete("only"))

	if links := h.kernel.FastLinks(); len(links) > 0 {
		t.Errorf("programs remain on %v", links)
	}
}

// The driver passes the fast path interfaces to the kernel, and the status explains why other networks use the kernel
// path.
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
	h.kernel.SetPerPacketRules(map[netip.Prefix]string{netip.MustParsePrefix("10.2.0.0/16"): "inet own forward"})
	h.loop.Wake()
	expect("[eth0 is-v4097]", "on", "a firewall rule in chain inet own forward must see every packet", "fast=off")
	h.kernel.SetPerPacketRules(nil)
	h.kernel.SetIPsecPolicies(kernel.IPsecPolicy{Forwarded: true, Src: netip.MustParsePrefix("172.16.0.0/12"), Dst: netip.MustParsePrefix("10.2.7.0/24")})
	h.loop.Wake()
	expect("[eth0 is-v4097]", "on", "an IPsec policy must see every packet", "fast=off")
	h.kernel.SetIPsecPolicies()
	h.kernel.Fail(-1, "counted", errors.New("no answer"))
	h.loop.Wake()
	expect("[eth0 is-v4097]", "on", "cannot check whether a firewall rule must see every packet: no answer", "fast=off")
	h.kernel.ClearFaults()
	h.loop.Wake()
	expect("[eth0 "+container+" is-v4097]", "on", "on", "fast=off")
	h.kernel.Fail(-1, "fast", errors.New("the kernel is locked down"))
	h.loop.Wake()
	expect("[eth0 "+container+" is-v4097]", "the kernel is locked down", "the kernel is locked down", "fast=off")
	h.kernel.ClearFaults()
	h.loop.Wake()
	expect("[eth0 "+container+" is-v4097]", "on", "on", "fast=off")
	h.ok(h.Reset(anyContext))
	expect("[]")
}
