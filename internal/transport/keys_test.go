package transport

import (
	"context"
	"crypto/ed25519"
	"net/netip"
	"testing"
	"time"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// membership is a Cluster that knows either all hosts or none.
type membership struct {
	OpenCluster
	knows bool
}

func (m membership) Knows(cluster.HostID) bool { return m.knows }

// TestUnknownKeys checks that a host notices exactly those members that connect with a secret that it lacks.
func TestUnknownKeys(t *testing.T) {
	t.Parallel()
	listen := func(t *testing.T, secrets []string, knows bool) *Transport {
		log, _ := test.NewNullLogger()
		_, identity, _ := ed25519.GenerateKey(nil)
		c := Config{Address: netip.MustParseAddrPort("127.0.0.1:0"), Secret: []byte(secrets[0]), Identity: identity, Cluster: membership{"c1", knows}, Log: log}
		for _, s := range secrets[1:] {
			c.Former = append(c.Former, FormerSecret{Secret: []byte(s), Until: time.Now().Add(time.Hour)})
		}
		tr, err := Listen(c)
		if err != nil {
			t.Fatal(err)
		}
		tr.Handle("ping", func(context.Context, cluster.HostID, struct{}) (struct{}, error) { return struct{}{}, nil })
		ended := make(chan error)
		go func() { ended <- tr.Run(t.Context()) }()
		t.Cleanup(func() { <-ended })
		return tr
	}
	for _, c := range []struct {
		name             string
		own, peer        []string // the newest secret first
		member           bool
		accepted, notice bool
	}{
		{"same key", []string{"a"}, []string{"a"}, true, true, false},
		{"newer key", []string{"a"}, []string{"b", "a"}, true, true, true},
		{"two missed rotations", []string{"a"}, []string{"c", "b", "a"}, true, true, true},
		{"concurrent rotation", []string{"b", "a"}, []string{"c", "a"}, true, true, true},
		{"older key", []string{"b", "a"}, []string{"a"}, true, true, false},
		{"not a member", []string{"a"}, []string{"b", "a"}, false, true, false},
		{"no shared key", []string{"a"}, []string{"b"}, true, false, false},
		{"no key", []string{""}, []string{""}, true, true, false},
		{"no key, and not a member", []string{""}, []string{""}, false, false, false},
		{"missed the first key", []string{""}, []string{"a", ""}, true, true, true},
		{"a stranger offers a first key", []string{""}, []string{"a", ""}, false, false, false},
		{"the peer missed the first key", []string{"a", ""}, []string{""}, true, true, false},
		{"a stranger after the first key", []string{"a", ""}, []string{""}, false, false, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			own, peer := listen(t, c.own, c.member), listen(t, c.peer, true)
			if _, err := peer.Call[struct{}, struct{}](t.Context(), own.Addr(), "ping", struct{}{}); (err == nil) != c.accepted {
				t.Fatalf("call: %v", err)
			}
			if _, err := own.Call[struct{}, struct{}](t.Context(), peer.Addr(), "ping", struct{}{}); err == nil && !c.accepted {
				t.Error("the host sends requests to a peer that it refuses")
			}
			if got := len(own.DatagramKeys()); c.own[len(c.own)-1] == "" && got != 1 {
				t.Errorf("%d datagram keys; the public one must end with the first real key", got)
			}
			noticed := len(own.UnknownKeys()) > 0
			if noticed != c.notice || (noticed && <-own.UnknownKeys() != peer.Host()) {
				t.Errorf("noticed: %t", noticed)
			}
		})
	}
}
