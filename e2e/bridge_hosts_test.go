//go:build e2e

package e2e

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file tests projects from Docker's bridge together with the settings of a host, and with an upgrade.

// mustRun runs a project until the test ends.
func (l *bridgeLab) mustRun(t *testing.T, mode string, c bridgeCase) *bridgeProject {
	t.Helper()

	p, err := l.newProject(t, mode, c)
	if err != nil {
		t.Fatal(err)
	}

	l.startContainers(t, p, c)

	return p
}

// awaitOpen waits until exactly the TCP addresses in open work, and none of those in closed. Spaces separate the addresses.
func (c origin) awaitOpen(t *testing.T, open, closed string) {
	t.Helper()

	all := attempts{}
	for address := range strings.FieldsSeq(open + " " + closed) {
		all[address] = "tcp/" + address
	}

	eventually(t, 10*time.Second, func() error {
		got := slices.Sorted(maps.Keys(c.try(t, all)))
		if !slices.Equal(got, slices.Sorted(strings.FieldsSeq(open))) {
			return fmt.Errorf("these addresses are open: %v, want %s", got, open)
		}

		return nil
	})
}

func directly(b *box) string { return b.ip4 + ":" + identifyPort }

// bridgeDefaults checks that a protection for all bridges survives a change of the driver.
func (l *bridgeLab) bridgeDefaults(t *testing.T) {
	h := l.Host(1)

	sh(t, h, `cd /etc/docker && touch daemon.json && mv daemon.json saved.json &&
		echo '{"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}}' >daemon.json`)
	defer sh(t, h, "mv /etc/docker/saved.json /etc/docker/daemon.json")

	p := l.mustRun(t, "mode=host-gw", bridgeCase{})

	onMachine(h).awaitOpen(t, p.withPorts("127.0.0.1:NN00"), "")
	onMachine(l.lan).awaitOpen(t, p.withPorts("10.99.0.1:NN01"), p.withPorts("10.99.0.1:NN00 127.0.0.1:NN00"))
}

// iccRemedy follows the remedy for enable_icc=false.
func (l *bridgeLab) iccRemedy(t *testing.T) {
	p := l.mustRun(t, "allow_from=none", bridgeCase{flags: bridgeOption + "enable_icc=false", endpoint: ",driver-opt=allow_from=any:" + identifyPort})

	onMachine(l.lan).awaitOpen(t, p.withPorts("10.99.0.1:NN00"), "")
	inContainer(p.server).awaitOpen(t, lanClient4+":"+identifyPort, directly(p.neighbor)+" "+directly(p.remote))
}

// disabledIPv6 checks that a container without IPv6 starts in a dual-stack network, and has only an IPv4 address in DNS.
func (l *bridgeLab) disabledIPv6(t *testing.T) {
	for _, mode := range []string{"mode=vxlan", "mode=host-gw"} {
		// With any driver, engine 28 would fail to announce the deleted address.
		p := l.mustRun(t, mode, bridgeCase{endpoint: withoutIPv6, flags: dockerOption + "advertise_addr_nmsgs=0"})

		for _, b := range []*box{p.neighbor, p.remote} {
			inContainer(b).awaitOpen(t, p.server.name+":"+identifyPort, "")

			if answer := b.must(t, "box", "lookup", p.server.name); strings.Contains(answer, "fd60:") {
				t.Errorf("%s: %s gets an unused address: %s", mode, b.name, answer)
			}
		}
	}
}

// closedOnOneHost checks that both hosts report an overlay that one of them leaves open.
func (l *bridgeLab) closedOnOneHost(t *testing.T) {
	const flags = "--subnet 10.57.0.0/24 -o gateway=distributed"

	l.createNetwork(t, "half", strings.Fields(flags+" -o inbound=published"), l.Host(1))
	l.createNetwork(t, "half", strings.Fields(flags+" -o inbound=all"), l.Host(2))
	defer l.removeNetwork(t, "half")

	awaitProblem(t, l.Host(1), problem.PolicyDiffers, "inbound=published")
	awaitProblem(t, l.Host(2), problem.PolicyDiffers)
}

// sharedRestrictions checks that restrictions reach the other hosts of a shared network, and survive an update.
func (l *bridgeLab) sharedRestrictions(t *testing.T) {
	const flags = "--subnet 10.53.0.0/24 -o everywhere=on -o mode=host-gw -o inbound=published" +
		bridgeOption + "host_binding_ipv4=127.0.0.1" + bridgeOption + "enable_ip_masquerade=false"

	h := l.Host(2)

	l.createNetwork(t, "shared", strings.Fields(flags), l.Host(1))
	defer l.removeNetwork(t, "shared", h)

	awaitPrints(t, h, "docker network inspect shared", "status=0")
	awaitPrints(t, h, "isthmus networks update shared nat=on --yes", "nat=on conflicts", "status=1")
	awaitPrints(t, h, "isthmus networks update shared encrypt=wireguard --yes", "status=0")

	server := runIdentify(t, h, "shared-server", "shared", "-p", "8080:"+identifyPort)
	defer removeBoxes(t, server)

	lab.Must(t)(l.lan.Exec(t.Context(), "ip", "route", "add", "10.53.0.0/24", "via", h.IP().String()))

	onMachine(h).awaitOpen(t, "127.0.0.1:8080", "")
	onMachine(l.Host(1)).awaitOpen(t, directly(server), "")
	onMachine(l.lan).awaitOpen(t, "", "10.99.0.2:8080 "+directly(server))
}

// narrowUplink gives host1 an MTU of 1450 in a LAN that drops larger packets without an ICMP error, and starts a server there.
func (l *bridgeLab) narrowUplink(t *testing.T) {
	if err := l.Host(1).SetMTU(t.Context(), 1450); err != nil {
		t.Fatal(err)
	}

	lab.Must(t)(l.lan.Exec(t.Context(), "ethtool", "-K", "eth0", "tso", "off", "gso", "off"))
	begin(t, l.lan, "sh", "-c", "echo starting; exec box serve")
	awaitPrints(t, l.Host(1), "box tcp "+lanClient4, "status=0")
}

// download fetches a megabyte from the server of narrowUplink.
func download(t *testing.T, b *box) error {
	_, err := b.exec(t.Context(), "box", "tcp", "--size", "1000000", lanClient4)

	return err
}

func (l *bridgeLab) cloudMTU(t *testing.T) {
	l.narrowUplink(t)

	p := l.mustRun(t, noOption, bridgeCase{})
	eventually(t, 10*time.Second, func() error { return download(t, p.server) })
}
