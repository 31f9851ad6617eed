package intent

import (
	"fmt"
	"testing"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// containerLife simulates the container db in networks that are all named app. It models what docs/policy.md promises, and
// knows nothing about the stored fields.
type containerLife struct {
	in  *Intent
	ids int // the last number in an ID

	isCompose    bool
	revealsNames bool // Docker Engine 29 and later

	at       container.Attachment // as the engine lists it
	sandbox  string               // empty while the container is stopped
	inDocker policy.Lists         // the lists in Docker's configuration
	intended policy.Lists         // the lists that must override the network's defaults
	isKnown  bool                 // Identify has seen the current endpoint
}

func drawLists(t *rapid.T) policy.Lists {
	list := rapid.SampledFrom([]policy.List{"", "", "a", "b", policy.None})

	return policy.Lists{From: list.Draw(t, "from"), To: list.Draw(t, "to")}
}

func (c *containerLife) newID(kind string) string {
	c.ids++

	return fmt.Sprint(kind, c.ids)
}

func (c *containerLife) isRunning() bool { return c.sandbox != "" }

func (c *containerLife) attachments() []container.Attachment { return []container.Attachment{c.at} }

func (c *containerLife) defaults() policy.Lists { return c.in.Networks[c.at.Network].Options.Allow }

func (c *containerLife) createNetwork(t *rapid.T) {
	n := Network{ID: c.newID("network"), Name: "app", ComposeKey: c.at.ComposeKey, Options: Options{Allow: drawLists(t)}}

	c.in.Networks = map[string]Network{n.ID: n}
	c.at.Network = n.ID
	c.at.IsNew = true
}

// create replaces the container with a new one.
func (c *containerLife) create(t *rapid.T) {
	c.stop(t)

	c.at.Container = c.newID("container")
	c.at.IsNew = true
	c.inDocker = drawLists(t)
	c.intended = c.inDocker

	if c.isCompose {
		c.in.Identify(c.attachments(), map[string]policy.Lists{c.at.Container + " app": c.inDocker})
	}
}

// join creates an endpoint as CreateEndpoint and Join do.
func (c *containerLife) join() {
	c.in.Endpoints = map[string]Endpoint{}
	c.at.Endpoint = ""

	var name string
	if c.revealsNames {
		name = c.at.Name
	}

	e := Endpoint{ID: c.newID("endpoint"), Network: c.at.Network, Own: c.inDocker}

	var assumed policy.Lists
	if e.Own.IsZero() && c.in.MayLackLists() {
		assumed = c.in.AssumeLists(e.Network, name, c.attachments())
	}

	e = e.WithLists(assumed, c.defaults())
	e.Sandbox = c.sandbox

	c.in.Endpoints[e.ID] = e
	c.at.Endpoint = e.ID
	c.at.IsNew = false
	c.isKnown = false
}

func (c *containerLife) identify(*rapid.T) {
	c.in.Identify(c.attachments(), nil)
	c.isKnown = true
}

func (c *containerLife) start(t *rapid.T) {
	c.stop(t)
	c.sandbox = c.newID("sandbox")
	c.join()
}

// stop assumes that the container has run for long enough to be identified.
func (c *containerLife) stop(t *rapid.T) {
	if !c.isRunning() {
		return
	}

	c.identify(t)
	c.in.Endpoints = map[string]Endpoint{}
	c.at.Endpoint = ""
	c.sandbox = ""
}

// recreateNetwork connects the stopped container to a new network without its lists, as Compose does.
func (c *containerLife) recreateNetwork(t *rapid.T) {
	if c.at.IsNew && !c.isCompose {
		t.Skip("the lists are saved at the first start")
	}

	c.stop(t)
	c.createNetwork(t)
	c.inDocker = policy.Lists{}
}

// reconnect replaces the lists of the running container on purpose.
func (c *containerLife) reconnect(t *rapid.T) {
	if !c.isRunning() {
		t.Skip("the container is stopped")
	}

	c.identify(t)
	c.inDocker = drawLists(t)
	c.intended = c.inDocker
	c.join()
}

func (c *containerLife) update(t *rapid.T) {
	n := c.in.Networks[c.at.Network]
	n.Options.Allow = drawLists(t)

	c.in.Update(n)
}

func (c *containerLife) check(t *rapid.T) {
	if !c.isRunning() {
		return
	}

	e := c.in.Endpoints[c.at.Endpoint]
	want := c.intended.Or(c.defaults())

	if c.isKnown {
		saved, isRestored := c.in.RestoredLists(e)
		isLost := c.intended != c.inDocker

		switch {
		case e.Allow != want:
			t.Fatalf("the endpoint is %+v, want %s", e, want.Text())
		case isRestored != isLost, isLost && saved.Lists != c.intended:
			t.Fatalf("the restored lists are %+v, but the container has %+v instead of %+v", saved, c.inDocker, c.intended)
		}

		return
	}

	// Until then, a direction may be too strict, but never too open. A list that the user has just dropped may still apply.
	for _, d := range []struct{ got, want, intended policy.List }{
		{e.Allow.From, want.From, c.intended.From},
		{e.Allow.To, want.To, c.intended.To},
	} {
		mayBeDropped := e.Assumed && c.intended.IsZero()
		if mayAllowMore(d.got, d.want) && !mayBeDropped {
			t.Fatalf("before it is identified, the endpoint is %+v, want %s", e, want.Text())
		}
	}
	if e.Allow != want && !c.in.NeedsIdentification() {
		t.Fatalf("nothing will correct the endpoint %+v to %s", e, want.Text())
	}
}

// TestListsOverContainerLife checks the lists in force after each step of a random life of a container.
func TestListsOverContainerLife(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := &containerLife{
			in:           &Intent{},
			isCompose:    rapid.Bool().Draw(t, "compose"),
			revealsNames: rapid.Bool().Draw(t, "names"),
		}

		c.at = container.Attachment{Name: "db", NetworkName: "app", IsCompose: c.isCompose}
		if c.isCompose {
			c.at.ComposeKey = "shop/app"
		}

		c.createNetwork(t)
		c.create(t)

		t.Repeat(map[string]func(*rapid.T){
			"create":           c.create,
			"start":            c.start,
			"stop":             c.stop,
			"identify":         c.identify,
			"reconnect":        c.reconnect,
			"recreate network": c.recreateNetwork,
			"update":           c.update,
			"":                 c.check,
		})
	})
}
