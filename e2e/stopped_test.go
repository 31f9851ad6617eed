//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A pluginOutage consists of the shell commands that stop and resume a plugin.
type pluginOutage struct{ name, stop, resume string }

var pluginOutages = []pluginOutage{
	{"disabled", "docker plugin disable -f isthmus", "docker plugin enable isthmus"},
	// A running engine would restart the plugin before the other hosts notice.
	{"killed", "kill -STOP $(pidof dockerd) && kill -KILL $(pidof isthmus)", "kill -CONT $(pidof dockerd)"},
	{"stalled", "kill -STOP $(pidof isthmus)", "kill -CONT $(pidof isthmus)"},
}

// TestStoppedPlugin checks that running containers do not notice a stopped plugin, with all features of stoppedRows in
// one lab. Each host has one kind of outage, or all kinds if ISTHMUS_SOAK is set.
func TestStoppedPlugin(t *testing.T) {
	t.Parallel()

	l := newStoppedLab(t, newSite(t, lab.Config{Hosts: 3, Engine: policyEngine}, "BGP_AS=65001", "BGP_PEERS="+outside+" as=65000"))
	l.startBGP(t)
	l.startServerWith(t, "--no-ping", "--dhcp-range=10.96.0.100,10.96.0.250")
	t.Cleanup(l.stopServer)

	// The other hosts need TCP to tell whether host2 still runs.
	sh(t, l.Host(2), "iptables -I INPUT -p icmp --icmp-type echo-request -d "+l.Host(2).IP().String()+",10.104.0.0/24 -j DROP")

	l.startTraffic(t, stoppedRows, 250*time.Millisecond)

	var parts []part
	for _, h := range l.Hosts() {
		for i, outage := range pluginOutages {
			if i+1 == h.Index || os.Getenv("ISTHMUS_SOAK") != "" {
				parts = append(parts, l.outagePart(h, outage))
			}
		}
	}

	runParts(t, append(parts, []part{
		{"all-restarted", l.restartAll},
		{"key-rotation", l.rotateKey},
		{"reboot", l.rebootWhileStopped},
		{"power-off", l.powerOffWhileStopped},
	}...))
}

func (l *stoppedLab) outagePart(h *lab.Host, outage pluginOutage) part {
	return part{h.Name + "-" + outage.name, func(t *testing.T) {
		l.interrupt(t, h, outage)

		if outage.name == "stalled" { // Docker's resolver must take over.
			b := l.peers["encrypted"][h.Index-1]
			awaitPrints(t, h, "docker exec "+b.name+" nslookup -type=a "+b.name+".", b.ip4)
		}

		sh(t, h, outage.resume)
		l.awaitRecovery(t)
	}}
}

// interrupt stops a plugin, and checks the traffic until gossip and three rounds of probes could have replaced the host.
func (l *stoppedLab) interrupt(t *testing.T, h *lab.Host, outage pluginOutage) {
	sh(t, h, outage.stop)

	others := slices.DeleteFunc(slices.Clone(l.Hosts()), func(other *lab.Host) bool { return other == h })
	l.awaitMembers(t, len(others), others...)

	for detected := time.Now(); time.Since(detected) < 5*time.Second; {
		l.checkTraffic(t, true)
	}

	if l.readers != nil {
		l.checkReaders(t, others...)
	}
}

func (l *stoppedLab) awaitRecovery(t *testing.T) {
	l.awaitMembers(t, len(l.Hosts()))

	for _, h := range l.Hosts() {
		awaitPrints(t, h, "isthmus status", "status=0")
	}

	l.checkTraffic(t, false)

	if l.readers != nil {
		l.checkReaders(t, l.Hosts()...)
	}
}

// restartAll restarts the other plugins at the same time while one is stopped, so that no process keeps any record.
func (l *stoppedLab) restartAll(t *testing.T) {
	disabled := pluginOutages[0]
	others := l.Hosts()[1:]

	sh(t, l.Host(1), disabled.stop)
	l.awaitMembers(t, len(others), others...)

	for _, command := range []string{disabled.stop, disabled.resume} {
		each(t, others, func(h *lab.Host) error {
			_, err := h.Exec(t.Context(), "sh", "-c", command)
			return err
		})
	}

	for _, h := range others {
		awaitServiceBackends(t, h, "db1", l.peers["services"][0])
	}
	l.checkTraffic(t, true)
	l.checkReaders(t, others...)

	sh(t, l.Host(1), disabled.resume)
	l.awaitRecovery(t)
}

// rotateKey makes all plugins restart their components at the same time.
func (l *stoppedLab) rotateKey(t *testing.T) {
	sh(t, l.Host(1), "isthmus key rotate")
	l.checkTraffic(t, false)
	l.awaitRecovery(t)
}

// rebootWhileStopped reboots a host whose plugin is disabled. The machine answers pings again, but must be replaced.
func (l *stoppedLab) rebootWhileStopped(t *testing.T) {
	h := l.Host(1)
	survivors := l.peers["gateway1"][1:]

	// Only an announcement can update the containers' entries for the host that takes over.
	for _, b := range survivors {
		lab.Must(t)(b.host.Exec(t.Context(), append(l.clientIn(t, b).prefix, "sysctl", "net.ipv4.neigh.eth0.base_reachable_time_ms=3600000")...))
	}

	l.interrupt(t, h, pluginOutages[0])

	if err := h.Boot(t.Context()); err != nil {
		t.Fatal(err)
	}

	booted := time.Now()
	for _, b := range survivors {
		awaitServiceBackends(t, b.host, "db1", l.peers["draining"][1:]...)
		awaitProblem(t, b.host, problem.GatewayOff, "Gateway host host1")
		awaitPrints(t, b.host, fmt.Sprintf("docker exec %s ping -c 1 -W 1 %s", b.name, outside), "status=0")
		awaitPrints(t, b.host, "timeout 2 bash -c '</dev/tcp/"+b.ip4+"/7002'", "status=0")
	}

	t.Logf("the host was replaced %s after its boot", time.Since(booted).Round(100*time.Millisecond))
}

// powerOffWhileStopped leaves only host3. The host that fails answers no pings.
func (l *stoppedLab) powerOffWhileStopped(t *testing.T) {
	h := l.Host(2)
	client := l.peers["gateway2"][2]

	sh(t, h, pluginOutages[0].stop)
	l.awaitMembers(t, 1, client.host)
	awaitServiceBackends(t, client.host, "db2", l.peers["services"][1])

	if err := h.PowerOff(t.Context()); err != nil {
		t.Fatal(err)
	}

	failed := time.Now()
	awaitServiceBackends(t, client.host, "db2", l.peers["draining"][2])
	awaitListed(t, l.peers["labels"][2], l.peers["labels"][2].name)
	awaitPrints(t, client.host, fmt.Sprintf("docker exec %s ping -c 1 -W 1 %s", client.name, outside), "status=0")

	t.Logf("the host was replaced %s after its failure", time.Since(failed).Round(100*time.Millisecond))
}
