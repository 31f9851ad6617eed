package driver

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

func startHostWithKey(t *testing.T) *host {
	h := newHost(t, t.TempDir())
	h.secret = cluster.WireGuardKey{1}
	h.everywhere = &fakeSharing{has: func(string) bool { return true }}
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })

	return h
}

func (h *host) becomePublic() { h.ok(h.SetUnderlay(netip.MustParseAddr("203.0.113.1"), 1500)) }

func (h *host) plaintextProblem() string {
	p, _ := problem.Find(h.Status().Problems, problem.PlaintextPublic)

	return p.Cause
}

func TestEncryptionByAddress(t *testing.T) {
	for _, c := range []struct {
		other   string
		removed bool
		options string
		want    string
	}{
		{other: "10.0.0.2", want: "off"},
		{other: "100.100.0.2", want: "off"},
		{other: "fd00::2", want: "off"},
		{other: "203.0.113.2", want: "wireguard"},
		{other: "2001:db8::2", want: "wireguard"},
		{other: cluster.RelayedAddr("host2").String(), want: "wireguard"},
		{other: "203.0.113.2", removed: true, want: "off"},
		{other: "203.0.113.2", options: "mode=routed", want: "wireguard"},
		{other: "203.0.113.2", options: "encrypt=off", want: "off"},
		{other: "203.0.113.2", options: "mode=macvlan parent=eth0", want: "off"},
		{other: "203.0.113.2", options: "mtu=1450", want: "encrypted by default because host2 has the public address 203.0.113.2"},
	} {
		h := startHostWithKey(t)
		h.ledger.register(cluster.Host{ID: "host2", Name: "host2", VTEP: netip.MustParseAddr(c.other), Session: 1, Tombstone: c.removed})

		err := h.create("app", []string{"10.1.0.0/16"}, strings.Fields(c.options)...)

		got := h.store.Intent().Networks["app"].Def.Encrypt
		if got != c.want && (len(c.want) < 10 || !strings.Contains(errorText(err), c.want)) {
			t.Errorf("%+v: got %q, %v", c, got, err)
		}
		if p := h.plaintextProblem(); p != "" {
			t.Errorf("%+v: %s", c, p)
		}
	}
}

func TestPublicHostWithoutKey(t *testing.T) {
	h := startHost(t)
	h.becomePublic()

	got := errorText(h.create("app", []string{"10.1.0.0/16"}))
	if !strings.Contains(got, "isthmus key rotate") || !strings.Contains(got, "-o encrypt=off") {
		t.Errorf("got %q", got)
	}
}

func TestPublicHostJoinsPlaintext(t *testing.T) {
	h := startHostWithKey(t)
	h.becomePublic()
	h.createOnHost2(cluster.Definition{Mode: "vxlan"})

	if got := errorText(h.create("app", []string{"10.1.0.0/16"})); !strings.Contains(got, "cannot be created here") {
		t.Errorf("without an option: %q", got)
	}

	h.ok(h.create("app", []string{"10.1.0.0/16"}, "encrypt=off"))
	h.run("web", "app", "10.1.0.2/16")
	h.check(h.plaintextProblem() == "", "the choice of plaintext is reported")
}

func TestPublicHostJoinsSharedPlaintext(t *testing.T) {
	h := startHostWithKey(t)
	h.becomePublic()
	h.createOnHost2(cluster.Definition{Mode: "vxlan"})
	h.ok(h.create("app", []string{"10.1.0.0/16"}, "everywhere=on"))

	// Release 0.9.0 has updated the network, which added encrypt=off.
	n := h.ledger.State().Networks[1]
	n.Shared = &cluster.Shared{ID: "app", Name: "app", Revision: 10, Options: map[string]string{"everywhere": "on", "encrypt": "off"}}
	h.setNetwork(n, 10)
	h.ok(h.updates.Await(t.Context(), 1))

	isAnnounced := func() bool {
		h.ok(h.Sync(t.Context(), 0))
		h.gossip.mu.Lock()
		defer h.gossip.mu.Unlock()

		return slices.ContainsFunc(h.gossip.published, func(r cluster.Record) bool { return r.Network == 1 })
	}

	if got := errorText(h.endpoint("web", "app", "10.1.0.2/16")); !strings.Contains(got, "`isthmus networks update app encrypt=wireguard`") {
		t.Errorf("the start: %q", got)
	}

	h.check(strings.Contains(h.plaintextProblem(), "cannot start"), "the status lacks the problem")
	h.check(!isAnnounced(), "the host asks for the network's broadcasts")

	h.commitUpdate("encrypt=off", "")
	h.ok(h.updates.Await(t.Context(), 1))
	h.check(h.plaintextProblem() == "", "the choice of plaintext is reported")
	h.check(isAnnounced(), "the host gets no broadcasts")
	h.run("web", "app", "10.1.0.2/16")

	draft, err := h.updates.Draft(h.ledger.State().Networks[1], nil, []string{"encrypt"})
	if got := fmt.Sprint(draft.Changes, err); got != "[{encrypt off wireguard}] <nil>" {
		t.Errorf("--unset encrypt: %s", got)
	}
}

// TestEarlierPlaintextKeepsWorking checks that a network of an earlier release starts containers, also after it was created again.
func TestEarlierPlaintextKeepsWorking(t *testing.T) {
	h := startHostWithKey(t)
	h.ok(h.create("app", []string{"10.1.0.0/16"}))
	h.ok(h.store.Edit(func(in *intent.Intent) error {
		n := in.Networks["app"]
		n.RefusesExposure = false
		in.Networks["app"] = n

		return nil
	}))

	h.becomePublic()
	h.check(h.plaintextProblem() == "", "a network on one host is reported")
	h.createOnHost2(cluster.Definition{Mode: "vxlan"})

	for range 2 {
		h.check(strings.Contains(h.plaintextProblem(), "may be readable"), "the status lacks the problem")
		h.run("web", "app", "10.1.0.2/16")
		h.stopContainer("web")

		h.ok(h.delete("app"))
		h.restart(fastIntervals)
		h.becomePublic()
		h.ok(h.create("app", []string{"10.1.0.0/16"}))
	}
}
