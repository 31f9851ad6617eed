//go:build kernel

package dhcp_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// keaConfig keeps leases only in memory, so that a restart loses them.
const keaConfig = `{"Dhcp4": {
	"interfaces-config": {"interfaces": ["core0"], "dhcp-socket-type": "udp"},
	"lease-database": {"type": "memfile", "persist": false},
	"valid-lifetime": 3600,
	"subnet4": [{
		"id": 1, "subnet": "192.0.2.0/24", "pools": [{"pool": "192.0.2.100 - 192.0.2.250"}],
		"option-data": [{"code": 121, "csv-format": false, "data": "00C0000201100A01C0000207"}],
		"reservations": [{"hw-address": "02:00:00:00:00:01", "ip-address": "192.0.2.51"}]
	}]
}}`

// startKea runs Kea in a namespace and returns a function that stops it.
func startKea(t *testing.T, in *lantest.Namespace) func() {
	t.Helper()
	dir := t.TempDir()
	config := filepath.Join(dir, "kea.conf")
	if err := os.WriteFile(config, []byte(keaConfig), 0o600); err != nil {
		t.Fatal(err)
	}
	log := new(safeBuffer)
	cmd := exec.Command(lantest.Program(t, "kea-dhcp4"), "-c", config)
	cmd.Env = append(os.Environ(), "KEA_PIDFILE_DIR="+dir, "KEA_LOCKFILE_DIR="+dir, "KEA_LOGGER_DESTINATION=stdout")
	cmd.Stdout, cmd.Stderr = log, log
	if err := in.In(cmd.Start); err != nil {
		t.Fatal(err)
	}
	stop := sync.OnceFunc(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	t.Cleanup(stop)
	lantest.Await(t, "start Kea", func() error {
		if !strings.Contains(log.String(), "DHCP4_STARTED") {
			return fmt.Errorf("it says %s", log)
		}
		return nil
	})
	return stop
}

// TestKeaBehindRelay maintains 100 leases from a Kea server in another subnet, with dnsmasq as the relay agent.
func TestKeaBehindRelay(t *testing.T) {
	const count = 100
	s := newSite(t, threeAddresses)
	s.kill()
	core := lantest.NewNamespace(t)
	s.far.Sh("ip link add core0 type veth peer name core0 netns %s; ip addr add 198.51.100.1/24 dev core0; ip link set core0 up; sysctl -qw net.ipv4.ip_forward=1", core.Path())
	core.Sh("ip addr add 198.51.100.2/24 dev core0; ip link set core0 up; ip route add default via 198.51.100.1")
	lantest.Await(t, "carrier", func() error { _, err := core.Try("ip link show core0 | grep -q 'state UP'"); return err })
	relay := exec.Command(lantest.Program(t, "dnsmasq"), "--keep-in-foreground", "--conf-file=/dev/null", "--port=0", "--user=root", "--pid-file", "--log-facility=/dev/null", "--dhcp-relay=192.0.2.1,198.51.100.2")
	if err := s.far.In(relay.Start); err != nil {
		t.Fatal(err)
	}
	s.cmd = relay
	stopKea := startKea(t, core)

	log := logrus.New()
	log.SetOutput(t.Output())
	store := &memStore{leases: map[dhcp.Key]dhcp.Lease{}}
	run := func() (*dhcp.Keeper, func()) {
		k, err := dhcp.NewKeeper(dhcp.Config{Store: store, Log: log, Client: &s.Client})
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(context.Background())
		var running sync.WaitGroup
		running.Go(func() { _ = k.Run(ctx) })
		stop := func() { cancel(); running.Wait() }
		t.Cleanup(stop)
		return k, stop
	}
	k, stop := run()
	var clients sync.WaitGroup
	leases := make([]dhcp.Lease, count)
	for n := range leases {
		clients.Go(func() {
			var err error
			m := mac(byte(n + 1))
			if leases[n], err = k.Obtain(t.Context(), "lab", dhcp.Request{Interface: "eth0", ClientID: dhcp.MACIdentity(m), MAC: m}); err != nil {
				t.Error(err)
			}
		})
	}
	clients.Wait()
	first := leases[0]
	routes := []dhcp.Route{{Dst: netip.MustParsePrefix("10.1.0.0/16"), Via: addr("192.0.2.7")}}
	if len(k.Status()) != count || first.Addr != addr("192.0.2.51") || first.Server != addr("198.51.100.2") || first.Router != addr("192.0.2.1") || !slices.Equal(first.Routes, routes) {
		t.Fatalf("%d leases; the reserved one is %+v", len(k.Status()), first)
	}
	s.container(first)
	if _, err := s.Renew(t.Context(), first); err != nil {
		t.Error(err)
	}

	// Kea does not reply to INIT-REBOOT for a lease that it has lost.
	stop()
	stopKea()
	stopKea = startKea(t, core)
	restarted := time.Now()
	k, _ = run()
	stale := func(l dhcp.Lease) bool {
		now, ok := k.Lease(dhcp.Key{Group: "lab", Addr: l.Addr})
		return !ok || !now.Granted.After(restarted)
	}
	for slices.ContainsFunc(leases, stale) {
		if time.Sleep(100 * time.Millisecond); time.Since(restarted) > 2*time.Minute {
			t.Fatalf("not regained: %+v", slices.DeleteFunc(leases, func(l dhcp.Lease) bool { return !stale(l) }))
		}
	}

	// Kea offers the first address of its pool to a new client, and would block a declined address for a day.
	stopKea()
	startKea(t, core)
	restarted = time.Now()

	if _, err := k.Obtain(t.Context(), "lab", dhcp.Request{Interface: "eth0", ClientID: dhcp.Identity("new"), MAC: mac(200)}); err != nil {
		t.Fatal(err)
	}

	lantest.Await(t, "reclaim the leases", func() error {
		if i := slices.IndexFunc(leases, stale); i >= 0 {
			return fmt.Errorf("%s was not granted again", leases[i].Addr)
		}
		return nil
	})
}
