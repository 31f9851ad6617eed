package driver

import (
	"errors"
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
)

const loopbackDaemon = `{"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}}`

// fakeDaemon is the result of Config.ReadDaemon.
type fakeDaemon struct {
	pid, content string
	err          error
}

func (h *host) readDaemon() (DaemonConfig, error) {
	f := h.daemon.Load()
	if f == nil {
		return DaemonConfig{}, nil
	}

	return DaemonConfig{PID: f.pid, File: "/srv/daemon.json", Content: []byte(f.content)}, f.err
}

func TestUnreadableDaemonRefusesNetworks(t *testing.T) {
	hidden := problem.New(problem.DaemonHidden, problem.Facts{Subject: "/srv/daemon.json", Words: problem.Words{"copy": "/etc/copy.json"}})

	for name, c := range map[string]struct {
		daemon fakeDaemon
		code   problem.Code
		cause  string
	}{
		"truncated":             {fakeDaemon{content: `{"mtu":`}, problem.DaemonUnreadable, "unexpected end"},
		"wrong type":            {fakeDaemon{content: `{"mtu": "1400"}`}, problem.DaemonUnreadable, "mtu"},
		"UTF-16 without a mark": {fakeDaemon{content: "{\x00}\x00"}, problem.DaemonUnreadable, "byte-order mark"},
		"I/O error":             {fakeDaemon{err: errors.New("input/output error")}, problem.DaemonUnreadable, "input/output error"},
		"hidden":                {fakeDaemon{err: hidden}, problem.DaemonHidden, "CAP_SYS_PTRACE"},
	} {
		t.Run(name, func(t *testing.T) {
			h := hostWithDaemon(t, "")
			h.daemon.Store(&c.daemon)
			h.restart(fastIntervals)

			h.await("the file is reported", h.problem(c.code, "/srv/daemon.json", c.cause))
			h.refusedWith(h.create("shop", shopSubnets), "/srv/daemon.json", c.cause)
			h.refusedWith(h.create("shop", shopSubnets, "mode=routed"), "/srv/daemon.json", c.cause)
			h.ok(h.create("lan", []string{"10.3.0.0/16"}, "mode=macvlan", "parent=eth0"))

			h.daemon.Store(&fakeDaemon{content: loopbackDaemon})
			h.await("the report ends", func() bool { return !h.problem(c.code)() })

			h.ok(h.create("shop", shopSubnets, onGwbridge))
			h.refusedWith(h.createPublishing("web", "shop", "10.1.0.2/16", ""), "-p 127.0.0.1:")
		})
	}
}

func TestDaemonSettingsLastUntilEngineRestarts(t *testing.T) {
	h := hostWithDaemon(t, loopbackDaemon)

	h.daemon.Store(&fakeDaemon{content: "{"})
	h.await("the file is reported", h.problem(problem.DaemonUnreadable))

	h.ok(h.create("overlay", []string{"10.2.0.0/16"}, onGwbridge))
	h.ok(h.create("shop", shopSubnets, "mode=routed"))

	h.daemon.Store(&fakeDaemon{pid: "8", content: "{"})
	h.refusedWith(h.create("other", []string{"10.3.0.0/16"}), "/srv/daemon.json")

	// Existing networks keep the default, and their containers start.
	h.refusedWith(h.createPublishing("default", "overlay", "10.2.0.2/16", ""), "-p 127.0.0.1:")
	h.ok(h.createPublishing("local", "overlay", "10.2.0.2/16", "127.0.0.1"))

	h.run("web", "shop", "10.1.0.2/16")
	h.ok(h.publishPortsAt("", "web", 0))
	h.contains("publish tcp 127.0.0.1:")
}
