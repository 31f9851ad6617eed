//go:build e2e

package e2e

import (
	"fmt"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

const (
	networkManagerUplink = `nmcli connection add type ethernet con-name uplink ifname eth0 ipv4.method manual ipv4.addresses %s ipv6.method ignore
		nmcli connection up uplink`
	netplanUplink = `echo 'network: {ethernets: {eth0: {addresses: [%s]}}}' >/etc/netplan/uplink.yaml
		chmod 600 /etc/netplan/uplink.yaml
		/usr/libexec/netplan/generate`
)

// TestMaintenance follows docs/maintenance.md. NetworkManager manages the uplink of host1, and systemd-networkd manages the
// uplink of host2 with a configuration from netplan. The hosts have no udev, which netplan apply requires.
func TestMaintenance(t *testing.T) {
	t.Parallel()

	const page = "../docs/maintenance.md"

	s := newSite(t, lab.Config{Hosts: 2, Systemd: true, Packages: []string{"network-manager", "netplan.io"}})
	one, two := s.Host(1), s.Host(2)
	prefixOf := func(h *lab.Host) string { return sh(t, h, "ip -4 -br address show eth0 | awk '{ print $3 }'") }

	sh(t, one, block(t, page, "unmanaged-devices"))
	sh(t, one, fmt.Sprintf(networkManagerUplink, prefixOf(one)))

	sh(t, two, "systemctl disable --now NetworkManager; "+fmt.Sprintf(netplanUplink, prefixOf(two)))
	sh(t, two, block(t, page, "ManageForeignRoutes"))
	awaitPrints(t, two, "networkctl list eth0", "configured")

	var pairs [][]*box
	for i, mode := range []string{"vxlan", "host-gw", "macvlan"} {
		args := []string{"--subnet", fmt.Sprintf("10.%d.0.0/24", 32+i), "-o", "mode=" + mode}
		if mode == "macvlan" {
			args = append(args, "-o", "parent=eth0")
		}

		s.createNetwork(t, mode, args)
		pairs = append(pairs, s.oneOnEach(t, mode, "--restart", "always"))
	}

	verify := func(t *testing.T) {
		for _, pair := range pairs {
			awaitPrints(t, one, "docker exec "+pair[0].name+" box tcp "+pair[1].name, "status=0")
		}

		s.awaitHealthy(t)
	}
	verify(t)

	t.Run("NetworkManager", func(t *testing.T) {
		if states := sh(t, one, "nmcli -g DEVICE,STATE device | grep ^is- | cut -d: -f2 | sort -u"); states != "unmanaged" {
			t.Errorf("the interfaces of isthmus have the states %q", states)
		}

		sh(t, one, "nmcli connection down uplink; nmcli connection up uplink; systemctl restart NetworkManager")
		verify(t)
	})

	t.Run("networkd", func(t *testing.T) {
		// isthmus would restore its own routes, so another route shows whether the setting has an effect.
		sh(t, two, "ip route add 192.0.2.0/24 dev eth0; systemctl restart systemd-networkd; networkctl reconfigure eth0")
		awaitPrints(t, two, "networkctl list eth0; ip route", "configured", "192.0.2.0/24")
		verify(t)
	})

	t.Run("restart-docker", func(t *testing.T) {
		sh(t, one, "systemctl restart docker")
		verify(t)
	})

	t.Run("reboot", func(t *testing.T) {
		status := func(step *manualStep) { awaitPrints(t, two, step.script(), "status=0") }
		reboot := func(*manualStep) { lab.Must(t)("", two.Reboot(t.Context())) }

		follow(t, "maintenance.md", "Planned reboots", status, reboot, status)
		verify(t)
	})
}
