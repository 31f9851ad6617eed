package names

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/labels"
)

func TestMembers(t *testing.T) {
	draining := func(r cluster.Record) cluster.Record {
		r.Draining = true
		return r
	}

	onlyIPv6 := containerRecord(1, 8, false, "v6")
	onlyIPv6.IPv4 = netip.Addr{}

	var d Directory
	d.Set("running", recordsOf(
		cluster.Record{Network: 1, IPv4: netip.MustParseAddr("10.1.0.254")},
		containerRecord(1, 1, false, "ready", "web"),
		containerRecord(1, 2, true, "unhealthy", "web"),
		draining(containerRecord(1, 3, true, "draining", "web")),
		draining(containerRecord(1, 4, true, "last", "db")),
		containerRecord(1, 5, true, "starting", "db"),
		containerRecord(1, 6, true, "alone"),
		containerRecord(2, 1, false, "elsewhere", "db"),
		onlyIPv6,
	))
	d.Set("stopped", recordsOf(containerRecord(1, 7, false, "unmonitored", "web")))
	d.SetStopped(map[cluster.HostID]bool{"stopped": true})

	got := map[bool][]string{}
	for _, m := range d.members(1) {
		got[m.IsOutranked] = append(got[m.IsOutranked], m.Names.List()[0])
	}

	if want := "map[false:[v6 ready last alone unmonitored] true:[unhealthy draining starting]]"; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
}

func TestMembersOfSeveralProjects(t *testing.T) {
	var published []cluster.Record

	add := func(name, project, service string, readiness container.Readiness) {
		r := containerRecord(1, byte(len(published)+1), readiness != container.Ready, name, service)
		r.Draining = readiness == container.Draining
		r.Listing = cluster.Listing(fmt.Sprintf(`{"id":%q,"labels":{%q:%q}}`, name, cluster.ComposeProject, project))

		published = append(published, r)
	}

	add("blog-web", "blog", "web", container.Ready)
	add("blog-web-sick", "blog", "web", container.Unready)
	add("shop-web-sick", "shop", "web", container.Unready)
	add("plain-web-sick", "", "web", container.Unready)
	add("blog-db-draining", "blog", "db", container.Draining)
	add("shop-db-sick", "shop", "db", container.Unready)
	add("blue-draining", "blue", "site", container.Draining)
	add("green", "green", "site", container.Ready)

	var d Directory
	d.Set("host", recordsOf(published...))

	var got []string
	for _, m := range d.members(1) {
		if m.IsOutranked {
			got = append(got, m.Names.List()[0])
		}
	}

	if want := "[blog-web-sick blue-draining]"; fmt.Sprint(got) != want {
		t.Errorf("%v are outranked, want %s", got, want)
	}
}

// TestUnreachableMembers runs one container per host. Its name consists of its project, its state and its path.
func TestUnreachableMembers(t *testing.T) {
	for containers, want := range map[string]string{
		"a-ready-ok a-ready-cut":     "[a-ready-cut]",
		"a-ready-ok b-ready-cut":     "[]",
		"a-ready-cut a-ready-cut2":   "[]",
		"a-draining-ok a-ready-cut":  "[a-ready-cut]",
		"a-draining-ok b-ready-cut":  "[]",
		"a-draining-cut b-ready-cut": "[a-draining-cut]",
		"a-sick-ok a-ready-cut":      "[a-sick-ok]",
		"a-sick-ok a-sick-cut":       "[a-sick-cut]",
	} {
		d := Directory{unreachable: map[cluster.HostInNetwork]bool{}}

		for i, name := range strings.Fields(containers) {
			parts := strings.Split(name, "-")

			r := containerRecord(1, byte(i+1), parts[1] != "ready", name, "web")
			r.Draining = parts[1] == "draining"
			r.Listing = cluster.Listing(fmt.Sprintf(`{"id":%q,"labels":{%q:%q}}`, name, cluster.ComposeProject, parts[0]))

			d.Set(cluster.HostID(name), recordsOf(r))
			d.unreachable[cluster.HostInNetwork{Host: cluster.HostID(name), Network: 1}] = parts[2] != "ok"
		}

		var got []cluster.HostID
		for _, m := range d.members(1) {
			if m.IsOutranked {
				got = append(got, m.Host)
			}
		}

		if fmt.Sprint(got) != want {
			t.Errorf("%s: %v are outranked, want %s", containers, got, want)
		}
	}
}

// TestPublishedListings checks that new containers never displace older ones, and that other networks publish nothing.
func TestPublishedListings(t *testing.T) {
	endpoints := map[string]engine.Endpoint{"plain": {Network: "plain", Report: container.Report{Container: "plain"}}}
	published := []cluster.Record{{Network: 2, Endpoint: cluster.EndpointIDOf("plain")}}

	for age := range 100 {
		id := fmt.Sprint("c", age)
		report := container.Report{Container: id, Labels: map[string]string{"traefik": strings.Repeat("x", 16_000)}}

		endpoints[id] = engine.Endpoint{Network: "app", Started: time.Unix(int64(1000-age), 0), Report: report}
		published = append(published, cluster.Record{Network: 1, Endpoint: cluster.EndpointIDOf(id)})
	}

	p := &Publisher{Local: local{endpoints: endpoints}, Gossip: &fakeGossip{}}
	p.Readers = func() map[string]labels.Options { return map[string]labels.Options{"app": "proxy=traefik"} }
	p.Publish(published)

	if p.Records()[published[0].Key()].Listing != "" {
		t.Error("a network without readers has a listing")
	}

	for age, r := range published[1:] {
		if got, want := labels.IsTooLarge(p.Records()[r.Key()]), age < 35; got != want {
			t.Errorf("container %d is omitted: %t, want %t", age, got, want)
		}
	}
}
