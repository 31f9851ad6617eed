package intent

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// TestSavedLists follows the container db through a series of endpoints in networks that are all named app.
func TestSavedLists(t *testing.T) {
	var none policy.Lists
	own := policy.Lists{From: "web:5432"}
	other := policy.Lists{To: "any"}

	in := &Intent{Saved: map[string]SavedLists{}}

	for _, step := range []struct {
		what                        string
		container, network, sandbox string
		requested, want             policy.Lists
	}{
		{"first start", "c1", "n1", "s1", own, own},
		{"recreated network", "c1", "n2", "s2", none, own},
		{"restart", "c1", "n2", "s3", none, own},
		{"network recreated again", "c1", "n3", "s4", none, own},
		{"reconnected while running", "c1", "n3", "s4", none, none},
		{"restart without lists", "c1", "n3", "s5", none, none},
		{"reconnected with lists", "c1", "n3", "s5", own, own},
		{"recreated network, other lists", "c1", "n4", "s6", other, other},
		{"reconnected while stopped", "c1", "n4", "s7", none, none},
		{"reconnected with lists again", "c1", "n4", "s7", own, own},
		{"recreated container", "c2", "n5", "s8", none, none},
	} {
		in.Networks = map[string]Network{step.network: {ID: step.network}}
		in.Endpoints = map[string]Endpoint{}
		attachments := []container.Attachment{{Container: step.container, Name: "db", Network: step.network, NetworkName: "app"}}
		isLost := step.want != step.requested

		for name, want := range map[string]policy.Lists{"db": own, "web": none, "": {From: policy.None}} {
			if got := in.AssumeLists(step.network, name, attachments); isLost && (got != want || !in.MayLackLists()) {
				t.Errorf("%s: the container %q starts with %s", step.what, name, got.Text())
			}
		}

		e := Endpoint{ID: "e", Network: step.network, Sandbox: step.sandbox, Own: step.requested, Allow: step.requested}
		if e.Own.IsZero() {
			e.Allow = in.AssumeLists(step.network, "", attachments)
			e.Assumed = !e.Allow.IsZero()
		}

		in.Endpoints[e.ID] = e
		attachments[0].Endpoint = e.ID
		in.Identify(attachments, nil)

		e = in.Endpoints[e.ID]
		if _, restored := in.RestoredLists(e); e.Allow != step.want || restored != isLost || in.NeedsIdentification() {
			t.Errorf("%s: the endpoint is %+v; restored: %t", step.what, e, restored)
		}
		if got := in.AssumeLists(step.network, "", attachments); !got.IsZero() {
			t.Errorf("%s: while db runs, other containers start with %s", step.what, got.Text())
		}
	}

	if len(in.Saved) > 0 {
		t.Errorf("the lists of a removed container remain: %v", in.Saved)
	}
}

// Release 0.5.0 stored only the combination of a container's lists and the network's default.
func TestSavedListsOfEarlierRelease(t *testing.T) {
	in := &Intent{
		Networks:  map[string]Network{"n": {Options: Options{Allow: policy.Lists{To: policy.None}}}},
		Endpoints: map[string]Endpoint{"e": {ID: "e", Network: "n", Sandbox: "s", Allow: policy.Lists{From: "web", To: policy.None}}},
		Saved:     map[string]SavedLists{},
	}
	before := in.Endpoints["e"].Allow

	in.Identify([]container.Attachment{{Container: "c", Network: "n", NetworkName: "app", Endpoint: "e"}}, nil)

	if got := in.Saved["c app"].Lists; got != (policy.Lists{From: "web"}) || in.Endpoints["e"].Allow != before {
		t.Errorf("saved %s; the endpoint has %s", got.Text(), in.Endpoints["e"].Allow.Text())
	}
}
