package driver

import (
	"maps"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
)

// TestUndoSettings runs the printed arguments, which must restore the options and the definition.
func TestUndoSettings(t *testing.T) {
	h := startHost(t)

	for _, c := range []struct{ created, set, unset, want string }{
		{"", "encrypt=on mtu=1300", "", "--unset mtu encrypt=off"},
		{"encrypt=on fast=off", "", "encrypt fast", "encrypt=wireguard fast=off"},
		{"mode=host-gw", "fallback=none nat=off", "", "--unset fallback --unset nat"},
		{"mode=host-gw fallback=gre", "encrypt=on", "fallback", "encrypt=off fallback=gre"},
		{"mode=host-gw encrypt=on", "encrypt=off fallback=ipip", "", "--unset fallback encrypt=wireguard"},
		{"com.docker.network.driver.mtu=1500", "mtu=1300", "", "com.docker.network.driver.mtu=1500"},
		{"vip.web=10.1.0.9", "vip.db=10.1.0.8", "vip.web", "--unset vip.db vip.web=10.1.0.9"},
	} {
		local, before := describeNetwork(t, c.created)
		before.Pools = local.Pools
		before.Def = intent.Complete(before.Def, before.Def)

		// The MTU of the definition depends on the underlay of this host.
		unchanged, _ := h.updates.Draft(before, nil, nil)
		before.Def = unchanged.Command.Def

		update, err := h.updates.Draft(before, strings.Fields(c.set), strings.Fields(c.unset))
		if err != nil {
			t.Fatalf("%+v: %v", c, err)
		}

		settings := UndoSettings(update.Changes)
		if settings != c.want {
			t.Errorf("%+v: got %s", c, settings)
		}

		var set, unset []string
		for word := range strings.FieldsSeq(settings) {
			if strings.Contains(word, "=") {
				set = append(set, word)
			} else if word != "--unset" {
				unset = append(unset, word)
			}
		}

		updated := update.Command.ApplyTo(before, 1)

		undo, err := h.updates.Draft(updated, set, unset)
		if err != nil {
			t.Fatalf("%+v: %v", c, err)
		}

		want, _ := intent.FromShared(before)
		got, err := intent.FromShared(undo.Command.ApplyTo(updated, 2))

		if err != nil || got.Def != want.Def || !maps.Equal(got.Updatable(), want.Updatable()) {
			t.Errorf("%+v: got %+v (%v), want %+v", c, got.Def, err, want.Def)
		}
	}
}
