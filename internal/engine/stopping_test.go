package engine

import (
	"strconv"
	"strings"
	"testing"
	"time"
)

func TestStopSignals(t *testing.T) {
	for _, c := range []struct {
		configured, sent string
		want             bool
	}{
		{"", "15", true},
		{"", "9", true},
		{"", "1", false},
		{"", "", false},
		{"SIGQUIT", "3", true},
		{"quit", "3", true},
		{"3", "3", true},
		{"SIGQUIT", "15", false},
		{"SIGRTMIN+3", "37", true},
		{"RTMAX-1", "63", true},
	} {
		number, _ := strconv.Atoi(c.sent)
		if got := (signals{number: time.Now()}).stops(Endpoint{stopSignal: c.configured}); got != c.want {
			t.Errorf("stop signal %q, signal %q: got %t, want %t", c.configured, c.sent, got, c.want)
		}
	}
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
		drains := func() bool { return b.list.Endpoints()["c1 on app"].Draining }
		isUnready := func() bool { return b.list.Endpoints()["c1 on app"].NotHealthy }
		restart := func(meanwhile func()) {
			b.stop()
			meanwhile()
			b.run(NewContainers(b.list.client, b.list.db, b.list.log))
			b.names("db on app", "web on app")
		}
		b.names("db on app", "web on app")

		b.engine.emit([4]string{"container", "kill", "c2", "1"}, [4]string{"container", "kill", "c1", "3"})
		b.await("the stop signal drains", drains)
		if b.list.Endpoints()["c2 on app"].Draining {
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
		b.await("a signal drains although the plugin was stopped", func() bool { return b.list.Endpoints()["c2 on app"].Draining })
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
