package names

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"
	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/names/claim"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// A dataHost runs the publisher, the claimer and the directory of one host. Its containers are in network 1.
type dataHost struct {
	local
	fakeGossip
	id      cluster.HostID
	service *Service
	disk    []byte
	volumes map[container.Storage]bool
	stream  cluster.Stream
}

func (h *dataHost) FirstPool(uint32) cluster.PoolKey {
	return cluster.PoolKey{Prefix: netip.MustParsePrefix("10.1.0.0/24")}
}
func (h *dataHost) NetworkID(claim.Network) uint32      { return 1 }
func (h *dataHost) HasData(data container.Storage) bool { return h.volumes[data] }
func (h *dataHost) SaveClaims(s StoredClaims) (err error) {
	h.disk, err = json.Marshal(s)
	return err
}

// boot starts the plugin with what is on the disk. The engine reports the containers after the driver has published them.
func (h *dataHost) boot() {
	var stored *StoredClaims
	_ = json.Unmarshal(h.disk, &stored)

	p := &Publisher{Local: h, Gossip: h, Claims: NewClaimer(h.id, h, stored, logrus.New())}
	h.service = NewService(Config{Host: h.id, Gossip: h, Publisher: p, Local: h})
	h.service.directory.SetNetworks([]uint32{1})
	h.stream.Epoch++

	reported := h.endpoints
	records := h.driverRecords()
	h.endpoints = nil
	p.Publish(records)
	h.endpoints = reported
}

func (h *dataHost) driverRecords() []cluster.Record {
	records := []cluster.Record{{Network: 1}}
	for id := range h.endpoints {
		records = append(records, cluster.Record{Network: 1, Endpoint: cluster.EndpointIDOf(id), IPv4: netip.AddrFrom4([4]byte{10, 1, 0, h.id[0]})})
	}

	return records
}

// dataCluster has the hosts a, b and c.
type dataCluster struct {
	hosts  map[cluster.HostID]*dataHost
	down   map[cluster.HostID]bool
	starts int
}

func newDataCluster() *dataCluster {
	c := &dataCluster{hosts: map[cluster.HostID]*dataHost{}, down: map[cluster.HostID]bool{}}

	for _, id := range []cluster.HostID{"a", "b", "c"} {
		h := &dataHost{id: id, volumes: map[container.Storage]bool{}}
		h.endpoints = map[string]engine.Endpoint{}
		h.down = c.down
		h.boot()
		c.hosts[id] = h
	}

	c.settle()

	return c
}

// settle exchanges the streams of the hosts that are up.
func (c *dataCluster) settle() {
	time.Sleep(time.Second)

	for range 3 {
		var streams []cluster.Stream
		var members []cluster.Member

		for id, h := range c.hosts {
			if c.down[id] {
				members = append(members, cluster.Member{ID: id, State: cluster.Failed})
			} else {
				h.service.cfg.Publisher.Publish(h.driverRecords())
				h.stream = cluster.Stream{Owner: id, Epoch: h.stream.Epoch, Seq: h.stream.Seq + 1, Records: recordsOf(h.published...)}
				_ = h.service.cfg.Publisher.Claims.save()
			}

			streams = append(streams, h.stream)
		}

		for id, h := range c.hosts {
			if !c.down[id] {
				h.streams = slices.DeleteFunc(slices.Clone(streams), func(s cluster.Stream) bool { return s.Owner == id })
				h.members = members
				h.service.syncDirectory()
			}
		}
	}
}

// do performs steps such as "a:up", which concern the container of the service db on one host. Steps that are joined by "+" happen
// before the hosts hear of each other.
func (c *dataCluster) do(steps string) {
	for group := range strings.FieldsSeq(steps) {
		for step := range strings.SplitSeq(group, "+") {
			id, action, _ := strings.Cut(step, ":")
			c.perform(c.hosts[cluster.HostID(id)], action)
			time.Sleep(time.Millisecond)
		}

		c.settle()
	}
}

func (c *dataCluster) perform(h *dataHost, action string) {
	start := func(project string, data ...container.Storage) engine.Endpoint {
		c.starts++
		e := reported(project+"-db-1", "db")
		e.ID = fmt.Sprint("e", c.starts)
		e.Labels = map[string]string{cluster.ComposeProject: project}
		e.Data = data
		h.endpoints = map[string]engine.Endpoint{e.ID: e}
		h.volumes["db"] = true

		return e
	}

	switch action {
	case "up":
		start("shop", "db")
		h.service.cfg.Publisher.Publish(h.driverRecords())
	case "blog":
		start("blog", "db")
	case "stateless":
		start("shop")
	case "replica":
		start("shop", "db").Labels[container.ReplicaLabel] = "true"
	case "upgraded": // The container is older than the claims.
		start("shop", "db")
		h.disk = nil
		h.boot()
	case "down":
		clear(h.endpoints)
	case "wipe":
		clear(h.endpoints)
		clear(h.volumes)
	case "promote":
		endpoints := slices.Collect(maps.Values(h.endpoints))
		_, _ = h.service.cfg.Publisher.promote(endpoints)
	case "restart":
		h.boot()
	case "off":
		c.down[h.id] = true
	case "on":
		c.down[h.id] = false
		h.boot()
	case "removed":
		delete(c.hosts, h.id)
	default:
		panic(action)
	}
}

// hostsOf returns the hosts that have the addresses.
func hostsOf(addrs []netip.Addr) string {
	var ids []byte
	for _, a := range addrs {
		if a.Is4() {
			ids = append(ids, a.As4()[3])
		}
	}

	slices.Sort(ids)

	return string(ids)
}

// answer returns the hosts to which db leads. All hosts and all ways to resolve a name must agree.
func (c *dataCluster) answer() (answer string, err error) {
	answers := map[string]bool{}

	for id, h := range c.hosts {
		if c.down[id] {
			continue
		}

		view := View{Directory: &h.service.directory, Networks: []Network{{ID: 1, Name: "app"}}}
		addrs, isKnown := view.Lookup("DB.app", false)
		answer = hostsOf(addrs)
		answers[answer] = true

		if len(h.endpoints) > 0 && !isKnown {
			return "", errors.New("a query goes to Docker, which returns the local container")
		}
		if isHidden := !strings.Contains(answer, string(id)); len(h.endpoints) > 0 && isHidden != slices.Contains(h.service.directory.withheldNames(1), "db") {
			return "", fmt.Errorf("%s withholds %v", id, h.service.directory.withheldNames(1))
		}

		view.Networks[0].Services = []vip.Service{{Name: "db"}}
		addrs, _ = view.Lookup("tasks.db", false)
		answers[hostsOf(addrs)] = true

		addrs, _ = h.service.LookupForHost(1, "db")
		answers[hostsOf(addrs)] = true

		addrs = nil
		for _, b := range h.service.WithBackends(1, vip.Service{Name: "db"}).Backends {
			addrs = append(addrs, b.IPv4)
		}
		answers[hostsOf(addrs)] = true
	}

	if len(answers) > 1 {
		return "", fmt.Errorf("the answers differ: %v", answers)
	}

	return answer, nil
}

func TestCopies(t *testing.T) {
	for _, c := range []struct {
		what, steps    string
		want           string // the hosts to which db leads
		listed, unused string // the hosts whose containers readers see, and those that the status reports
	}{
		{"one database", "a:up", "a", "a", ""},
		{"copies", "b:up a:up c:up", "b", "b", "ac"},
		{"simultaneous starts", "b:up+a:up+c:up", "b", "b", "ac"},
		{"the original is stopped", "a:up b:up a:down", "", "", "b"},
		{"the original is recreated", "a:up b:up a:down a:up", "a", "a", "b"},
		{"the original gets a new volume", "a:up b:up a:wipe a:up", "a", "a", "b"},
		{"all plugins restart", "a:up b:up a:restart+b:restart+c:restart", "a", "a", "b"},
		{"the host fails", "a:up b:up a:off b:restart c:restart", "", "", "b"},
		{"a copy starts during the failure", "a:up a:off b:up", "", "", "b"},
		{"the host returns", "a:up a:off b:up a:on", "a", "a", "b"},
		{"a copy outlasts the volume", "a:up b:up a:wipe", "", "", "b"},
		{"a copy outlasts the host", "a:up b:up a:off a:removed", "", "", "b"},
		{"a restore beside a copy", "a:up b:up a:off a:removed c:up", "c", "c", "b"},
		{"a move that ends with the volume", "a:up a:down b:up a:wipe", "b", "b", ""},
		{"a move that ends with the host", "a:up a:off b:up a:removed", "b", "b", ""},
		{"a promotion", "a:up b:up b:promote", "b", "b", "a"},
		{"a promotion during a failure", "a:up b:up a:off b:promote b:restart a:on", "b", "b", "a"},
		{"a promotion is reverted", "a:up b:up b:promote a:promote", "a", "a", "b"},
		{"the former original stays a copy", "a:up a:down b:up b:promote b:wipe a:up", "", "", "a"},
		{"a copy is removed", "a:up b:up b:down", "a", "a", ""},
		{"stateless", "a:stateless b:stateless", "ab", "ab", ""},
		{"replicas", "a:replica b:replica c:replica", "abc", "abc", ""},
		{"copies become replicas", "a:up b:up b:replica a:replica", "ab", "ab", ""},
		{"replicas stop being replicas", "a:up a:replica b:up a:up", "b", "b", "a"},
		{"another project", "a:up b:blog", "a", "ab", "b"},
		{"another project remains", "a:up b:blog a:wipe", "b", "b", ""},
		{"an upgrade", "a:upgraded b:upgraded a:down a:up b:restart", "ab", "ab", "ab"},
		{"a copy after an upgrade", "a:upgraded b:up", "a", "a", "b"},
		{"a choice after an upgrade", "a:upgraded b:upgraded b:promote", "b", "b", "a"},
	} {
		synctest.Test(t, func(t *testing.T) {
			hosts := newDataCluster()
			hosts.do(c.steps)

			if got, err := hosts.answer(); got != c.want || err != nil {
				t.Errorf("%s: db leads to %q, want %q: %v", c.what, got, c.want, err)
			}

			var listed, unused string
			for _, m := range hosts.hosts["c"].service.Members(1) {
				listed += string(m.Host)
			}
			for _, d := range hosts.hosts["c"].service.Duplicates() {
				if unused += string(d.Host); d.Name != "db" {
					t.Errorf("%s: the status shows the name %s", c.what, d.Name)
				}
			}

			if listed != c.listed || unused != c.unused {
				t.Errorf("%s: readers see %q, and the status reports %q", c.what, listed, unused)
			}
		})
	}
}

// TestOriginalStays checks that only a promotion moves a name while its data exists.
func TestOriginalStays(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		rapid.SyncTest(t, func(t *rapid.T) {
			hosts := newDataCluster()
			hosts.do("a:up")
			original := cluster.HostID("a")

			for range 20 {
				id := rapid.SampledFrom([]cluster.HostID{"a", "b", "c"}).Draw(t, "host")
				action := rapid.SampledFrom([]string{"up", "up", "down", "wipe", "restart", "off", "promote"}).Draw(t, "action")

				switch {
				case hosts.down[id]:
					action = "on"
				case action == "wipe" && id == original:
					continue
				case action == "promote" && len(hosts.hosts[id].endpoints) > 0:
					original = id
				}

				hosts.do(string(id) + ":" + action)

				want := string(original)
				if hosts.down[original] || len(hosts.hosts[original].endpoints) == 0 {
					want = ""
				}

				if got, err := hosts.answer(); got != want || err != nil {
					t.Fatalf("db leads to %q, want %q: %v", got, want, err)
				}
			}
		})
	})
}

// TestUnreportedCopy checks the moment in which only Docker knows the names and volumes of a new container.
func TestUnreportedCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hosts := newDataCluster()
		hosts.do("a:up a:down")

		h := hosts.hosts["b"]
		view := View{Directory: &h.service.directory, Networks: []Network{{ID: 1}}}

		if _, isKnown := view.Lookup("db", false); isKnown {
			t.Error("the claim of a stopped container hides the name in other networks")
		}

		for _, h.called = range []string{"", "db"} {
			h.service.cfg.Publisher.Publish([]cluster.Record{containerRecord(1, 7, false)})
			h.service.syncDirectory()

			if addrs, isKnown := view.Lookup("db", false); len(addrs) > 0 || !isKnown || !slices.Contains(h.service.directory.withheldNames(1), "db") {
				t.Errorf("with the requested name %q, got %v, %v", h.called, addrs, isKnown)
			}
		}
	})
}

func TestFailedOriginalHidesOtherNetworks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hosts := newDataCluster()
		hosts.do("a:up a:off")

		view := View{Directory: &hosts.hosts["b"].service.directory, Networks: []Network{{ID: 1}, {Docker: map[string]bool{"db": true}}}}
		if addrs, isKnown := view.Lookup("db", false); len(addrs) > 0 || !isKnown {
			t.Errorf("got %v, %v", addrs, isKnown)
		}

		hosts.do("a:removed")

		if _, isKnown := view.Lookup("db", false); isKnown {
			t.Error("the name stays hidden after the removal of the host")
		}
	})
}
