package intent

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// composeHost simulates the engine for the Compose container db.
type composeHost struct {
	t           *testing.T
	in          *Intent
	attachments []container.Attachment
	runs        int
}

var protected = policy.Lists{From: "web"}

// connect replaces the networks of the stopped container. Each has the form ID:NAME:KEY. Earlier networks remain on the host.
func (h *composeHost) connect(networks string) {
	h.in.Endpoints = map[string]Endpoint{}
	h.attachments = nil

	for text := range strings.FieldsSeq(networks) {
		fields := strings.Split(text, ":")
		n := Network{ID: fields[0], Name: fields[1], ComposeKey: fields[2]}
		a := container.Attachment{Container: "c", Name: "db", Network: n.ID, NetworkName: n.Name, ComposeKey: n.ComposeKey, IsCompose: true, IsNew: true}

		h.in.Networks[n.ID] = n
		h.attachments = append(h.attachments, a)
	}

	h.in.Identify(h.attachments, nil) // Another container starts.
}

// start starts the container with lists in its first network, and returns allow_from for each network.
func (h *composeHost) start(own policy.Lists) string {
	h.runs++
	stopped := slices.Clone(h.attachments)
	before := *h.in
	h.in.Endpoints = map[string]Endpoint{}

	for i, a := range stopped {
		h.in.Endpoints[a.Network] = Endpoint{ID: a.Network, Network: a.Network, Sandbox: fmt.Sprint(h.runs), Own: own, Allow: own}
		h.attachments[i].Endpoint = a.Network
		h.attachments[i].IsNew = false
		own = policy.Lists{}
	}
	h.in.Identify(h.attachments, nil)

	var out []string
	for _, a := range stopped {
		e := h.in.Endpoints[a.Network]
		out = append(out, cmp.Or(string(e.Allow.From), "open"))

		if !e.Own.IsZero() {
			continue
		}

		for name, want := range map[string]policy.Lists{"db": e.Allow, "": e.Allow.Closed(), "other": {}} {
			if got := before.AssumeLists(a.Network, name, stopped); got != want || !before.MayLackLists() {
				h.t.Errorf("%q starts in %s with %s, want %s", name, a.NetworkName, got.Text(), want.Text())
			}
		}
		if _, isReported := h.in.RestoredLists(e); isReported == e.Allow.IsZero() {
			h.t.Errorf("%s in %s is reported: %t", e.Allow.Text(), a.NetworkName, isReported)
		}
	}

	return strings.Join(out, " ")
}

// newComposeHost creates a container that has a list in the network back, and none in front.
func newComposeHost(t *testing.T, history string) *composeHost {
	h := &composeHost{t: t, in: &Intent{Networks: map[string]Network{}}}
	h.connect("1:back:p/back 2:front:p/front")
	h.in.Identify(h.attachments, map[string]policy.Lists{"c back": protected})

	if got := h.in.AssumeLists("1", "", h.attachments); !got.IsZero() {
		t.Errorf("the other containers of a new project start with %s", got.Text())
	}

	if history != "created" {
		h.start(protected)
	}
	if history == "upgraded" {
		h.in.Saved["c back"] = SavedLists{Container: "c", NetworkName: "back", Lists: protected, Name: "db", Network: "1", Sandbox: "1"}
		h.in.Identify(h.attachments, nil)
	}

	return h
}

func TestListsOfComposeContainer(t *testing.T) {
	for _, c := range []struct{ what, networks, want string }{
		{"edited", "3:back:p/back 2:front:p/front", "web open"},
		{"renamed", "3:new:p/back 2:front:p/front", "web open"},
		{"both renamed", "3:a:p/back 4:b:p/front", "web open"},
		{"names exchanged", "3:front:p/back 4:back:p/front", "web open"},
		{"external with the same name", "3:back: 2:front:p/front", "web open"},
		{"replaced by an unrelated network", "3:other: 2:front:p/front", "none open"},
		{"renamed, with another network", "3:new:p/back 4:other:", "web open"},
		{"disconnected", "2:front:p/front", "open"},
	} {
		for _, history := range []string{"created", "started", "upgraded"} {
			t.Run(c.what+"/"+history, func(t *testing.T) {
				h := newComposeHost(t, history)

				for range 2 { // The second round is a restart.
					h.connect(c.networks)

					if got := h.start(policy.Lists{}); got != c.want {
						t.Errorf("got %q, want %q", got, c.want)
					}
				}
			})
		}
	}
}

func TestComposeContainerReconnectedByUser(t *testing.T) {
	h := newComposeHost(t, "started")

	for _, step := range []struct{ networks, want string }{
		{"1:back:p/back 2:front:p/front", "web open"},
		{"2:front:p/front", "open"},
		{"2:front:p/front 3:later:", "open open"},
		{"4:new:p/back 3:later:", "web open"},
	} {
		h.connect(step.networks)

		if got := h.start(policy.Lists{}); got != step.want {
			t.Errorf("%s: got %q, want %q", step.networks, got, step.want)
		}

		for _, s := range h.in.Saved {
			if s.Unenforced == strings.Contains(step.want, "web") {
				t.Errorf("%s: the saved lists are %+v", step.networks, s)
			}
		}
	}
}

// The engine lists nothing while it boots.
func TestRenamedNetworkAtBoot(t *testing.T) {
	h := newComposeHost(t, "started")
	h.connect("3:new:p/back 2:front:p/front")

	for network, want := range map[string]policy.Lists{"1": {}, "2": {}, "3": protected.Closed()} {
		if got := h.in.AssumeLists(network, "", h.in.LastAttachments()); got != want {
			t.Errorf("containers start in network %s with %s", network, got.Text())
		}
	}
}
