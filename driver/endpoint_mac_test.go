package driver

import (
	"fmt"
	"slices"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestCopiedMAC gives the generated MAC address of a container to its successor, as Watchtower does.
func TestCopiedMAC(t *testing.T) {
	h := startHost(t)
	h.app("mode=macvlan", "parent=eth0")

	remove := func(ids ...string) {
		for _, id := range ids {
			h.ok(h.DeleteEndpoint(t.Context(), &network.DeleteEndpointRequest{EndpointID: id}))
		}
	}

	h.ok(h.endpoint("old", "app", "10.1.0.2/16"))
	copied := h.mac("old")
	remove("old")

	startSuccessor := func(options map[string]any) {
		t.Helper()

		_, err := h.CreateEndpoint(t.Context(), &network.CreateEndpointRequest{
			NetworkID: "app", EndpointID: "successor", Options: options,
			Interface: &network.EndpointInterface{Address: "10.1.0.3/16", MacAddress: copied},
		})
		h.ok(err)
	}

	// The endpoint alone suffices, as it must for a successor that an earlier release has started.
	startSuccessor(nil)
	h.ok(h.endpoint("next", "app", "10.1.0.2/16"))
	substitute := h.mac("next")
	remove("next", "successor")

	startSuccessor(map[string]any{macKey: copied})
	remove("successor")
	h.restart(fastIntervals)

	// After a reboot, the containers may start in the other order.
	h.ok(h.endpoint("next", "app", "10.1.0.2/16"))
	h.check(h.mac("next") == substitute, "the MAC address of an IP address has changed")
	startSuccessor(map[string]any{macKey: copied})
}

func TestOldestRequestedMACIsForgotten(t *testing.T) {
	in := &intent.Intent{Networks: map[string]intent.Network{"app": {ID: "app", Def: cluster.Definition{Mode: intent.ModeMacvlan}}}}

	var macs []cluster.MAC
	for i := range maxRequestedMACs + 1 {
		macs = append(macs, intent.DeriveMAC("host", fmt.Sprint(i)))
		noteRequestedMAC(in, in.Networks["app"], macs[i])
	}

	if got := in.Networks["app"].RequestedMACs; !slices.Equal(got, macs[1:]) {
		t.Errorf("the network has %d addresses, want the newest %d", len(got), maxRequestedMACs)
	}
}
