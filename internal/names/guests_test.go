package names

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/labels"
)

var proxy = labels.Reader{Name: "proxy", Prefixes: labels.Prefixes{"traefik"}}

// labeled returns a container whose only selected label has the given value.
func labeled(name, value string, guests ...engine.Endpoint) engine.Endpoint {
	e := reported(name, "id-"+name)
	e.Container = "id-" + name
	e.Labels = map[string]string{"traefik": value, "secret": "hidden"}
	e.Guests = guests

	return e
}

// publishOwners publishes the containers in a network with the reader "proxy". Their addresses start at 10.1.0.1.
func publishOwners(owners ...engine.Endpoint) *Publisher {
	endpoints := map[string]engine.Endpoint{}
	var published []cluster.Record

	for i, e := range owners {
		e.Network = "app"
		endpoints[e.ID] = e

		r := containerRecord(1, byte(i+1), false)
		r.Endpoint = cluster.EndpointIDOf(e.ID)
		published = append(published, r)
	}

	p := &Publisher{Local: local{endpoints: endpoints}, Gossip: &fakeGossip{}}
	p.Readers = func() map[string]labels.Options { return map[string]labels.Options{"app": "proxy=traefik"} }
	p.Publish(published)

	return p
}

func membersOf(p *Publisher) []container.Member {
	var d Directory
	d.Set("host", p.Records())

	return d.members(1)
}

func listedNames(p *Publisher) string {
	var names []string
	for _, c := range labels.Select(labels.Network{}, proxy, membersOf(p)).Containers {
		if c.IsListed {
			names = append(names, c.Name)
		}
	}

	return strings.Join(names, " ")
}

func TestGuestIsListed(t *testing.T) {
	guest := labeled("proxy", "a && b")
	guest.Ports = []container.Port{"80/tcp"}
	guest.Health = "unhealthy"

	members := membersOf(publishOwners(labeled("vpn", "own", guest)))

	var got []string
	for _, c := range labels.Select(labels.Network{}, proxy, members).Containers {
		got = append(got, fmt.Sprintln(c.ID, c.Name, c.Labels, c.Ports, c.Health, c.Attachments[0].IPv4, c.Attachments[0].IPv6, c.IsListed))
	}

	const want = "id-vpn vpn map[traefik:own] []  10.1.0.1 fd01::1 true\nid-proxy proxy map[traefik:a && b] [80/tcp] unhealthy 10.1.0.1 fd01::1 true\n"
	if strings.Join(got, "") != want {
		t.Errorf("got %q, want %q", got, want)
	}

	for _, m := range members {
		if proxy.HasName(m.Record) || strings.Contains(string(m.Listing), "hidden") {
			t.Errorf("%s is a reader, or has a label that is not selected", m.Name)
		}
	}
}

// TestGuestFormat pins the encoding, which hosts of different releases exchange. The guests are one additional field.
func TestGuestFormat(t *testing.T) {
	guest := labeled("web", "x")
	guest.Signals = map[int]time.Time{15: time.Now()}

	var with, without map[string]json.RawMessage
	_ = json.Unmarshal([]byte(membersOf(publishOwners(labeled("vpn", "<own>", guest)))[0].Listing), &with)
	_ = json.Unmarshal([]byte(membersOf(publishOwners(labeled("vpn", "<own>")))[0].Listing), &without)

	own := membersOf(publishOwners(guest))[0].Listing
	want := `[{"name":"web","names":["web","id-web"],"waiting":true,"draining":true,"listing":` + string(own) + `}]`

	if got := string(with["guests"]); got != want {
		t.Errorf("got %s, want %s", got, want)
	}

	delete(with, "guests")
	if fmt.Sprintf("%s", with) != fmt.Sprintf("%s", without) {
		t.Errorf("a guest changes the listing of its owner from %s to %s", without, with)
	}
}

func TestGuestReadiness(t *testing.T) {
	sicken := func(e *engine.Endpoint) { e.Health = "unhealthy" }
	drain := func(e *engine.Endpoint) { e.Signals = map[int]time.Time{15: time.Now()} }
	keep := func(*engine.Endpoint) {}

	for name, c := range map[string]struct {
		owner, guest func(*engine.Endpoint)
		want         string
	}{
		"ready":           {keep, keep, "vpn1 vpn2 web1 web2"},
		"unhealthy guest": {keep, sicken, "vpn1 vpn2 web2"},
		"draining guest":  {keep, drain, "vpn1 vpn2 web2"},
		"unhealthy owner": {sicken, keep, "vpn2 web1 web2"},
		"draining owner":  {drain, keep, "vpn2 web2"},
	} {
		var owners []engine.Endpoint
		for _, n := range []string{"1", "2"} {
			guest := labeled("web"+n, "web")
			guest.Names = append(guest.Names, "web")

			owner := labeled("vpn"+n, "vpn", guest)
			owner.Names = append(owner.Names, "vpn")
			owners = append(owners, owner)
		}

		c.owner(&owners[0])
		c.guest(&owners[0].Guests[0])

		if got := listedNames(publishOwners(owners...)); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestGuestDrainEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		survivor := labeled("survivor", "web")
		survivor.Signals = map[int]time.Time{15: time.Now()}

		changed := make(chan struct{}, 1)
		changed <- struct{}{}

		p := publishOwners(labeled("vpn", "vpn", survivor, labeled("replica", "web")))
		go p.Run(t.Context(), changed)

		for _, want := range []string{"vpn replica", "vpn survivor replica"} {
			time.Sleep(4 * time.Minute)

			if got := listedNames(p); got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
	})
}

func TestGuestsHaveTheirOwnLimit(t *testing.T) {
	fitting := strings.Repeat("x", labels.ContainerMax-len("traefik"))

	p := publishOwners(
		labeled("large-owner", fitting+"x", labeled("small-guest", "a")),
		labeled("full-owner", fitting, labeled("full-guest", fitting), labeled("large-guest", fitting+"x")),
	)

	if got, want := listedNames(p), "full-owner small-guest full-guest"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if omitted := labels.Select(labels.Network{}, proxy, membersOf(p)).TooLarge; len(omitted) != 2 || omitted[1].Name != "large-guest" {
		t.Errorf("the containers that are too large are %v", omitted)
	}
}

// TestGuestsShareTheBudget checks that the guests of an old container do not displace a container that is older than the guests.
func TestGuestsShareTheBudget(t *testing.T) {
	value := strings.Repeat("x", 16_000)
	vpn := labeled("vpn", "a")

	for n := range 1000 {
		guest := labeled(fmt.Sprint("guest", n), value)
		guest.Started = time.Unix(int64(2+n), 0)
		vpn.Guests = append(vpn.Guests, guest)
	}

	web := labeled("web", value)
	web.Started = time.Unix(1, 0)

	members := membersOf(publishOwners(vpn, web))
	s := labels.Select(labels.Network{}, proxy, members)

	if size := len(members[0].Listing); size > labels.HostMax {
		t.Errorf("the listing has %d bytes, which gossip cannot carry", size)
	}
	if len(s.Containers) != 65 || s.Containers[1].Name != "web" || s.TooLarge[0].Name != "guest63" {
		t.Errorf("%d containers are published, and the first that is too large is %s", len(s.Containers), s.TooLarge[0].Name)
	}
}
