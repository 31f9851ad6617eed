package engine

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

func readinessOf(e Endpoint) container.Readiness {
	r, _ := container.Describe(cluster.Record{}, container.Facts{Now: time.Now(), Report: &e.Report})

	return container.ReadinessOf(r)
}

func TestDraining(t *testing.T) {
	edit := func(f *fake, old, text string) {
		f.do(func() { f.running["c1"] = strings.Replace(f.running["c1"], old, text, 1) })
	}

	bubble(t, func(f *fake) {
		f.set("c1", "web", "", "app")
		f.set("c2", "db", "", "app")
		edit(f, "{", `{"Config":{"StopSignal":"SIGQUIT"},`)
	}, func(b *fixture) {
		drains := func() bool { return readinessOf(b.list.Endpoints()["c1 on app"]) == container.Draining }
		isUnready := func() bool { return readinessOf(b.list.Endpoints()["c1 on app"]) == container.Unready }
		restart := func(meanwhile func()) {
			b.stop()
			meanwhile()
			b.run(NewMirror(b.list.client, b.list.db, b.list.log))
			b.names("db on app", "web on app")
		}
		b.names("db on app", "web on app")

		b.engine.emit([4]string{"container", "kill", "c2", "1"}, [4]string{"container", "kill", "c1", "3"})
		b.await("the stop signal drains", drains)
		if readinessOf(b.list.Endpoints()["c2 on app"]) == container.Draining {
			b.Error("SIGHUP drains a container")
		}

		restart(func() { b.engine.do(func() { b.engine.buffered = nil }) })
		if !drains() {
			b.Error("a restarted plugin forgets a signal that the engine no longer lists")
		}

		restart(func() {
			edit(b.engine, `"Running"`, `"StartedAt":"`+time.Now().Format(time.RFC3339Nano)+`","Running"`)
			b.engine.emit([4]string{"container", "kill", "c2", "15"})
		})
		b.await("a signal drains although the plugin was stopped", func() bool { return readinessOf(b.list.Endpoints()["c2 on app"]) == container.Draining })
		if drains() {
			b.Error("the signal of an earlier run drains a container")
		}

		edit(b.engine, `"Running"`, `"Paused":true,"Running"`)
		b.engine.emit([4]string{"container", "pause", "c1"})
		b.await("a paused container is not ready", isUnready)

		edit(b.engine, `"Paused":true,`, "")
		b.engine.emit([4]string{"container", "unpause", "c1"})
		b.await("the container continues", func() bool { return !isUnready() })
	})
}

// TestReplayedSignals starts the plugin long after the signals, as in an upgrade from a release that did not store them.
func TestReplayedSignals(t *testing.T) {
	bubble(t, func(f *fake) {
		const kill = `{"Type":"container","Action":"kill","Actor":{"ID":%q,"Attributes":{"signal":"15"}},"timeNano":%d}`

		for _, id := range []string{"survivor", "slow"} {
			f.set(id, id, "healthy", "app")
			f.buffered = append(f.buffered, fmt.Sprintf(kill, id, time.Now().Add(-time.Hour).UnixNano()))
		}

		f.running["slow"] = strings.Replace(f.running["slow"], "{", `{"Config":{"StopTimeout":7200},`, 1)
	}, func(b *fixture) {
		b.names("slow on app", "survivor on app")
		b.await("the stop timeout applies", func() bool { return readinessOf(b.list.Endpoints()["slow on app"]) == container.Draining })

		if got := readinessOf(b.list.Endpoints()["survivor on app"]); got != container.Ready {
			b.Errorf("a container that has survived its signal is %s", got)
		}
	})
}
