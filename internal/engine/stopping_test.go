package engine

import (
	"strings"
	"testing"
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
		if got := (stopConfig{StopSignal: c.configured}).stops(c.sent); got != c.want {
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
		edit(f, "{", `{"Config":{"StopSignal":"SIGQUIT","StopTimeout":1},`)
	}, func(b *fixture) {
		drains := func() bool { return b.list.Endpoints()["c1 on app"].Draining }
		serves := func() bool { return !drains() }
		b.names("db on app", "web on app")

		b.engine.emit([4]string{"container", "kill", "c2", "1"}, [4]string{"container", "kill", "c1", "3"})
		b.await("the stop signal drains", drains)
		if b.list.Endpoints()["c2 on app"].Draining {
			b.Error("SIGHUP drains a container")
		}

		b.await("the container outlives its stop timeout", serves)

		edit(b.engine, `"Running"`, `"Paused":true,"Running"`)
		b.engine.emit([4]string{"container", "pause", "c1"})
		b.await("a paused container drains", drains)

		edit(b.engine, `"Paused":true,`, "")
		b.engine.emit([4]string{"container", "unpause", "c1"})
		b.await("the container continues", serves)
	})
}
