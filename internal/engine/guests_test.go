package engine

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// startGuest starts a container in the network namespace of another container.
func (f *fake) startGuest(name, owner string, started time.Time) {
	f.do(func() {
		f.running["id-"+name] = fmt.Sprintf(`{"Id": "id-%s", "Name": "/%[1]s", "HostConfig": {"NetworkMode": "container:%s"},
			"State": {"Running": true, "StartedAt": %q, "Health": {"Status": "healthy"}},
			"Config": {"ExposedPorts": {"80/tcp": {}}, "Labels": {"com.docker.compose.service": "web", "com.docker.compose.oneoff": "False"}}}`,
			name, owner, started.Format(time.RFC3339))
	})
	f.emit([4]string{"container", "start", "id-" + name})
}

func TestGuests(t *testing.T) {
	bubble(t, func(f *fake) {
		f.set("id-vpn", "vpn", "", "app", "back")
		f.set("id-other", "other", "", "app")
	}, func(b *fixture) {
		at := func(second int64) time.Time { return time.Unix(second, 0) }

		awaitGuests := func(want string) {
			b.Helper()
			b.await("the guests are "+want, func() bool {
				var names []string
				for _, id := range []string{"id-vpn on app", "id-vpn on back", "id-other on app"} {
					for _, g := range b.list.Endpoints()[id].Guests {
						names = append(names, g.Name)
					}
				}

				return strings.Join(names, " ") == want
			})
		}

		b.names("other on app", "vpn on app", "vpn on back")

		b.engine.startGuest("orphan", "gone", at(1))
		b.engine.startGuest("byID", "id-vpn", at(2))
		b.engine.startGuest("byName", "vpn", at(3))
		b.engine.startGuest("nested", "id-byID", at(4))
		awaitGuests("byID byName nested byID byName nested")
		b.names("other on app", "vpn on app", "vpn on back")

		b.engine.emit([4]string{"container", "kill", "id-byID", "15"})
		b.await("the guest drains", func() bool { return len(b.list.Endpoints()["id-vpn on app"].Guests[0].Signals) == 1 })

		g := b.list.Endpoints()["id-vpn on app"].Guests[0]
		if got := fmt.Sprintln(g.Container, g.Names, g.Ports, g.Health, g.Sandbox); got != "id-byID [byID web] [80/tcp] healthy /run/docker/netns/id-vpn\n" {
			b.Errorf("the guest is %s", got)
		}

		b.engine.stop("id-nested")
		awaitGuests("byID byName byID byName")

		// The owner restarts, and only one guest follows it into the new namespace.
		b.engine.do(func() {
			started := fmt.Sprintf(`"Running":true,"StartedAt":%q`, at(5).Format(time.RFC3339))
			b.engine.running["id-vpn"] = strings.Replace(b.engine.running["id-vpn"], `"Running":true`, started, 1)
		})
		b.engine.emit([4]string{"container", "start", "id-vpn"})
		awaitGuests("")

		b.engine.startGuest("byName", "vpn", at(6))
		awaitGuests("byName byName")
	})
}
