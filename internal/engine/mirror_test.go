package engine

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/isthmus-net/isthmus/internal/container"
)

func TestContainersFollowEvents(t *testing.T) {
	bubble(t, func(f *fake) {
		f.set("c1", "web", "", "app", "host")
	}, func(b *fixture) {
		b.names("web on app")
		b.engine.start("c2", "db", "app", "back")
		b.names("db on app", "db on back", "web on app")

		b.engine.set("c1", "www", "", "app")
		b.engine.emit([4]string{"container", "rename", "c1"})
		b.names("db on app", "db on back", "www on app")

		b.engine.set("c1", "www", "", "app", "back")
		b.engine.emit([4]string{"network", "connect", "id of back", "c1"})
		b.names("db on app", "db on back", "www on app", "www on back")

		b.engine.set("c1", "www", "", "back")
		b.engine.emit([4]string{"network", "disconnect", "id of app", "c1"})
		b.names("db on app", "db on back", "www on back")

		for _, health := range []string{"unhealthy", "healthy"} {
			b.engine.set("c1", "www", health, "back")
			b.engine.emit([4]string{"container", "health_status: " + health, "c1"})
			b.await(health, func() bool { return b.list.Endpoints()["c1 on back"].Health == health })
		}
		b.engine.stop("c2")
		b.names("www on back")
		want := Endpoint{ID: "c1 on back", Network: "id of back", NetworkName: "back", Sandbox: "/run/docker/netns/c1",
			Report: container.Report{Container: "c1", Name: "www", Health: "healthy"}}
		want.Publication.HasIPv6NAT = true
		got := b.list.Endpoints()["c1 on back"]
		got.Publication.Networks = nil
		if !slices.Equal(got.Names, []string{"www", "c1"}) {
			t.Errorf("names are %q", got.Names)
		}
		if got.Names = nil; fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("got %+v, want %+v", got, want)
		}
	})
}

func TestBurstIsInspectedOnce(t *testing.T) {
	bubble(t, func(*fake) {}, func(b *fixture) {
		b.names()
		var want []string
		for n := range 100 {
			id := fmt.Sprintf("c%02d", n)
			b.engine.start(id, id, "app")
			b.engine.emit([4]string{"container", "health_status: healthy", id}, [4]string{"network", "connect", "id of app", id})
			want = append(want, id+" on app")
		}
		b.names(want...)
		time.Sleep(time.Minute)
		for id, times := range b.engine.inspected {
			if times != 1 {
				b.Errorf("%s is inspected %d times", id, times)
			}
		}
		for n := range 100 {
			b.engine.stop(fmt.Sprintf("c%02d", n))
		}
		b.names()
		if n := b.engine.inspections("c00"); n != 1 {
			b.Errorf("inspected %d times after its end", n)
		}
	})
}

// The engine does not answer requests about a container while it is starting that container.
func TestLockedContainersDoNotBlockOthers(t *testing.T) {
	bubble(t, func(f *fake) {
		free := make(chan struct{})
		for n := range 2 * maxInspections {
			id := fmt.Sprint("locked", n)
			f.set(id, id, "", "app")
			f.locked[id] = free
		}
		f.set("c1", "web", "", "app")
	}, func(b *fixture) {
		b.await("the other one is there", func() bool { return len(b.list.Endpoints()) == 1 })
		if b.list.Err() == nil {
			b.Error("the list counts as current without the locked ones")
		}
		b.engine.start("c2", "db", "app")
		b.await("so is a new one", func() bool { return len(b.list.Endpoints()) == 2 })
		time.Sleep(inspectTimeout + time.Second)
		if n := b.engine.inspections("locked0"); n != 2 {
			b.Errorf("after %s the locked one was inspected %d times", inspectTimeout, n)
		}
		close(b.engine.locked["locked0"])
		b.await("all are there", func() bool { return len(b.list.Endpoints()) == 2*maxInspections+2 && b.list.Err() == nil })
	})
}

func TestFailedInspectionIsRepeated(t *testing.T) {
	bubble(t, func(f *fake) {
		f.set("c1", "web", "", "app")
		f.set("c2", "db", "", "app")
		f.broken["c1"] = true
	}, func(b *fixture) {
		b.await("the other one is there", func() bool { return len(b.list.Endpoints()) == 1 && b.list.Err() != nil })
		b.await("it is tried again", func() bool { return b.engine.inspections("c1") > 2 })
		b.engine.do(func() { delete(b.engine.broken, "c1") })
		b.names("db on app", "web on app")
	})
}

// With live-restore, containers keep running while the engine restarts.
func TestEngineRestarts(t *testing.T) {
	bubble(t, func(f *fake) {
		f.set("c1", "web", "", "app")
		f.set("c2", "db", "", "app")
	}, func(b *fixture) {
		b.names("db on app", "web on app")
		b.engine.start("c4", "last", "app")
		b.names("db on app", "last on app", "web on app")
		b.engine.stop("c4")
		b.await("the end is heard", func() bool {
			b.list.mu.Lock()
			defer b.list.mu.Unlock()
			return b.list.running["c4"] == nil
		})
		b.off()
		b.await("the loss is noticed", func() bool { return b.list.Err() != nil })
		if got := slices.Sorted(maps.Keys(b.list.Endpoints())); !slices.Equal(got, []string{"c1 on app", "c2 on app"}) {
			b.Errorf("without an engine there are %q", got)
		}
		b.engine.do(func() { delete(b.engine.running, "c1") })
		b.engine.set("c2", "sql", "", "app")
		b.engine.set("c3", "new", "", "app")
		b.on()
		b.names("new on app", "sql on app")
	})
}

func TestStreamIsRenewed(t *testing.T) {
	bubble(t, func(f *fake) {
		f.set("c1", "web", "", "app")
		f.set("c2", "db", "", "app")
	}, func(b *fixture) {
		b.names("db on app", "web on app")
		time.Sleep(streamLifetime / 2)
		b.engine.do(func() { delete(b.engine.running, "c1") }) // simulate a lost event
		b.engine.set("c3", "new", "", "app")
		time.Sleep(streamLifetime)
		b.names("db on app", "new on app")
		if b.engine.lists != 2 || b.engine.inspections("c2") != 1 {
			b.Errorf("%d listings, %d inspections", b.engine.lists, b.engine.inspections("c2"))
		}

		b.engine.do(func() { b.engine.frozen = true })
		b.engine.set("c2", "sql", "", "app")
		time.Sleep(streamLifetime + 2*streamGrace)
		b.names("new on app", "sql on app")
	})
}

func TestNames(t *testing.T) {
	const id = "35de8003b19e4f0c3a2b"
	for name, c := range map[string]struct {
		hostname, network string
		names             []string
		links             map[string]string
	}{
		"engine 20.10": {
			hostname: "35de8003b19e", network: `{"Aliases": ["db", "35de8003b19e"]}`,
			names: []string{"web", "db", "35de8003b19e"},
		},
		"engine 20.10, own host name": {
			hostname: "box.example", network: `{"Aliases": ["35de8003b19e", "box.example"]}`,
			names: []string{"web", "35de8003b19e", "box.example"},
		},
		"engine 26": {
			hostname: "box.example", network: `{"Aliases": ["db"], "DNSNames": ["web", "db", "35de8003b19e", "box.example"]}`,
			names: []string{"web", "db", "35de8003b19e", "box.example"},
		},
		"started by an older engine": {
			hostname: "35de8003b19e", network: `{"Aliases": ["db"], "DNSNames": null}`,
			names: []string{"web", "db", "35de8003b19e"},
		},
		"odd ones": {
			hostname: "LocalHost", network: `{"Aliases": ["WEB", "Db", "dB", "", "a b\n", "*.ü", "localhost"]}`,
			names: []string{"web", "Db", "a b\n", "*.ü", "35de8003b19e"},
		},
		"links": {
			network: `{"DNSNames": ["web"], "Links": ["pg:db", "cache", "/mq:/web/queue", "other:DB"]}`,
			names:   []string{"web"}, links: map[string]string{"db": "pg", "cache": "cache", "queue": "mq", "DB": "other"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			in := inspection{ID: id, Name: "/web"}
			in.Config.Hostname = c.hostname
			at := `{"app": ` + c.network[:len(c.network)-1] + `, "EndpointID": "e1"}, "bridge": {"EndpointID": "e4"}, "host": {"EndpointID": "e2"}, "none": {"EndpointID": "e3"}, "left": {"EndpointID": ""}, "odd": null}`
			if err := json.Unmarshal([]byte(at), &in.NetworkSettings.Networks); err != nil {
				t.Fatal(err)
			}
			got := in.endpoints(nil, nil)
			if len(got) != 1 || got[0].ID != "e1" {
				t.Fatalf("got %+v", got)
			}
			if !slices.Equal(got[0].Names, c.names) || !maps.Equal(got[0].Links, c.links) {
				t.Errorf("names %q, links %v; want %q, %v", got[0].Names, got[0].Links, c.names, c.links)
			}
		})
	}
}

func TestOrder(t *testing.T) {
	var in inspection
	err := json.Unmarshal([]byte(`{
		"a inside": {"EndpointID": "1", "NetworkID": "i", "Gateway": "10.0.0.1"},
		"b no gateway": {"EndpointID": "2"},
		"c IPv6 too": {"EndpointID": "3", "Gateway": "10.0.0.1", "IPv6Gateway": "fd00::1"},
		"d": {"EndpointID": "4", "Gateway": "10.0.0.1"},
		"e": {"EndpointID": "5", "Gateway": "10.0.0.1"},
		"f inside, first": {"EndpointID": "6", "NetworkID": "i", "GwPriority": 1},
		"g last": {"EndpointID": "7", "Gateway": "10.0.0.1", "GwPriority": -1},
		"h of a swarm": {"EndpointID": "8", "NetworkID": "s", "GwPriority": -1}
	}`), &in.NetworkSettings.Networks)
	if err != nil {
		t.Fatal(err)
	}
	endpoints := in.endpoints([]datedNetwork{{ID: "i", Internal: true}, {ID: "s", Scope: "swarm"}}, nil)
	slices.SortFunc(endpoints, Order)
	var got string
	for _, ep := range endpoints {
		got += ep.NetworkName[:1]
	}
	if want := "hfcdebag"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// TestStoppedEngineStaysStopped checks that the client does not connect between the moment at which the engine stops
// accepting connections and its next start. If systemd owns the socket, any connection would start the engine again.
func TestStoppedEngineStaysStopped(t *testing.T) {
	for name, begin := range map[string]func(*fixture){
		"before 24": func(b *fixture) { b.socket.Close() }, // keeps answering on existing connections
		"since 24":  func(b *fixture) { go b.server.Shutdown(context.WithoutCancel(b.Context())) },
		"killed":    func(b *fixture) { b.off() },
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(f *fake) {
				f.set("c1", "web", "", "app")
				f.set("c2", "db", "", "app")
			}, func(b *fixture) {
				b.names("db on app", "web on app")
				begin(b)
				time.Sleep(time.Second)
				b.engine.do(func() { b.engine.held = true })
				for range 10 { // the containers are slow to stop
					b.engine.emit([4]string{"container", "health_status: unhealthy", "c1"})
					time.Sleep(time.Second)
				}
				b.off()
				time.Sleep(time.Hour)
				if b.list.Err() == nil {
					b.Error("the list counts as current without an engine")
				}
				b.engine.set("c3", "new", "", "app")
				b.on()
				begun := time.Now()
				b.names("db on app", "new on app", "web on app")
				if late := time.Since(begun); late > 2*time.Second {
					b.Errorf("the engine was noticed after %s", late)
				}
			})
		})
	}
}

// TestIdleTimeoutIsNotAShutdown checks that the engine is not considered stopped when it closes connections that have
// been idle for five minutes.
func TestIdleTimeoutIsNotAShutdown(t *testing.T) {
	for name, idleTimeout := range map[string]time.Duration{"unused connections": 0, "all connections": 5 * time.Minute} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(f *fake) { f.idleTimeout = idleTimeout }, func(b *fixture) {
				b.names()
				// The transport keeps an unused connection if another one became available while it was dialing.
				unused, err := b.list.client.http.Transport.(*http.Transport).DialContext(b.Context(), "", "")
				if err != nil {
					b.Fatal(err)
				}
				defer unused.Close()
				go io.Copy(io.Discard, unused)
				for second := range 20 * 60 {
					time.Sleep(time.Second)
					if _, err := b.list.client.detector.check(); err != nil {
						b.Fatalf("after %d s: %v", second, err)
					}
				}
			})
		})
	}
}

// TestConnectionsClosedByProxy checks that the client keeps using an engine if a proxy in front of it closes idle
// connections.
func TestConnectionsClosedByProxy(t *testing.T) {
	p := &detector{find: func() (string, error) { return "1", nil }}
	p.noteClosed("1")
	if _, err := p.check(); err != ErrStopped {
		t.Errorf("an engine that closes connections may be asked: %v", err)
	}
	p.since = p.since.Add(-stopTimeout)
	for range 2 {
		if id, err := p.check(); id != "1" || err != nil {
			t.Errorf("an engine that goes on may not be asked: %v", err)
		}
		p.noteClosed("1")
	}
}

func TestParseEngineID(t *testing.T) {
	const list = `Num       RefCount Protocol Flags    Type St Inode Path
000000007bced326: 00000003 00000000 00000000 0001 03   245
00000000563535a9: 00000002 00000000 00010000 0001 01 28905 /run/docker.sock
00000000563535aa: 00000002 00000000 00010000 0001 01 28906 /var/run/docker/metrics.sock
00000000563535ab: 00000003 00000000 00000000 0001 03 28907 /var/run/docker/libnetwork/0d1e2f3a4b5c.sock
`
	if id, err := parseEngineID(strings.NewReader(list)); id != "" || err != nil {
		t.Errorf("without an engine it finds %q, %v", id, err)
	}
	const one = "00000000563535ac: 00000002 00000000 00010000 0001 01 28908 /run/snap.docker/libnetwork/0d1e2f3a4b5c.sock\n"
	id, err := parseEngineID(strings.NewReader(list + one))
	if id == "" || err != nil {
		t.Errorf("it finds no engine: %v", err)
	}
	if got, err := parseEngineID(strings.NewReader(list + one + one)); got != id || err != nil {
		t.Errorf("with a repeated row it finds %q, %v; want %q", got, err, id)
	}
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestManyContainersAreInspected lists ten times as many containers as can be inspected concurrently, and then starts
// the same number again.
func TestManyContainersAreInspected(t *testing.T) {
	const count = 10 * maxInspections
	bubble(t, func(f *fake) {
		for n := range count {
			f.set(fmt.Sprint("old", n), fmt.Sprint("old", n), "", "app")
		}
	}, func(b *fixture) {
		b.await("the listed containers are known", func() bool { return len(b.list.Endpoints()) == count })
		for n := range count {
			b.engine.start(fmt.Sprint("new", n), fmt.Sprint("new", n), "app")
		}
		b.await("the new containers are known", func() bool { return len(b.list.Endpoints()) == 2*count && b.list.Err() == nil })
	})
}
