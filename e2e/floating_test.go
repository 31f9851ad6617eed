//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestFloatingAddress follows the manual with examples/floating.yml.
func TestFloatingAddress(t *testing.T) {
	t.Parallel()

	// The address is in the subnet of the underlay, where a host could mistake it for its own.
	f := newFloatingSite(t, "floating", "10.99.0.100", "10.99.0.90")

	inMode := func(mode string) part {
		return part{mode, func(t *testing.T) {
			f.deploy(t, "With a published port", "192.168.7.100", f.address, "mode: vxlan", "mode: "+mode)
			f.survivesFailures(t)
		}}
	}

	runParts(t, []part{inMode("vxlan"), inMode("host-gw")})
}

// TestFloatingMacvlan follows the manual with examples/floating-macvlan.yml.
func TestFloatingMacvlan(t *testing.T) {
	t.Parallel()

	f := newFloatingSite(t, "floating-macvlan", "192.168.7.101", "192.168.7.1")
	f.sharedNamespace = true

	runParts(t, []part{
		{"open", func(t *testing.T) {
			f.deploy(t, "In a macvlan network")

			// With a list in the network, keepalived has rules too, and must still announce its address without the plugins.
			restricted(t, f.Host(2), "bystander", f.project+"_lan", []string{"allow_from=none"})
			for _, h := range f.Hosts() {
				awaitPrints(t, h, "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' "+f.keepalived()+") nft list tables", "netdev isthmus_allow")
			}

			f.survivesFailures(t)
		}},
		{"policy", func(t *testing.T) {
			f.policy = true
			f.deploy(t, "In a macvlan network", "# driver_opts", "driver_opts")

			if _, err := f.get(t, ":81"); err == nil {
				t.Error("port 81 answers")
			}
			awaitPrints(t, f.owner, "isthmus endpoints", "any:80", f.clientAddress)

			f.survivesFailures(t)
		}},
	})
}

// A floatingSite has two hosts that run keepalived, and an external client.
type floatingSite struct {
	*site
	project         string
	address         string
	client          *lab.Station
	clientAddress   string
	sharedNamespace bool // the server is in the network namespace of keepalived
	policy          bool
	owner           *lab.Host // the host that should have the address
}

func newFloatingSite(t *testing.T, project, address, clientAddress string) *floatingSite {
	s := newSite(t, lab.Config{Hosts: 2, Engine: policyEngine})

	for _, h := range s.Hosts() {
		buildNginx(t, h)
		commitImage(t, h, "keepalived:local", programFiles(t, "/usr/sbin/keepalived"), `CMD ["sh"]`)
	}

	// The client's ARP entries do not expire, so it follows the address only if gratuitous ARP works.
	client := (&lan{site: s}).station(t, "client", clientAddress+"/24")
	lab.Must(t)(client.Exec(t.Context(), "sysctl", "-w", "net.ipv4.neigh.eth0.base_reachable_time_ms=3600000", "net.ipv4.neigh.eth0.delay_first_probe_time=3600"))

	return &floatingSite{site: s, project: project, address: address, client: client, clientAddress: clientAddress}
}

func (f *floatingSite) file() string       { return f.project + ".yml" }
func (f *floatingSite) server() string     { return f.project + "-web-1" }
func (f *floatingSite) keepalived() string { return f.project + "-keepalived-1" }
func (f *floatingSite) standby() *lab.Host { return f.Host(3 - f.owner.Index) }

// deploy follows a section of the manual. The project is removed when the test ends.
func (f *floatingSite) deploy(t *testing.T, heading string, edits ...string) {
	t.Cleanup(func() { f.remove(t) })
	f.owner = f.Host(1)

	edit := func(*manualStep) { f.copyExample(t, f.file(), edits...) }

	// host1 is the only voter. It takes the address first, and has it again when it is powered off.
	start := func(step *manualStep) {
		step.run(f.owner, f.file(), "/srv/"+f.file())
		f.awaitState(t, f.owner, "MASTER")
		step.run(f.standby(), f.file(), "/srv/"+f.file())
	}

	request := func(step *manualStep) { step.awaitSuccess(f.client, edits...) }

	follow(t, "floating-address.md", heading, edit, start, request)
	f.awaitSettled(t)
}

func (f *floatingSite) remove(t *testing.T) {
	each(t, f.Hosts(), func(h *lab.Host) error {
		if t.Failed() {
			log, _ := h.Exec(context.Background(), "sh", "-c", "docker logs --tail 30 "+f.keepalived()+" 2>&1")
			t.Logf("keepalived on %s:\n%s", h.Name, log)
			return nil
		}

		_, err := h.Docker(context.Background(), "compose", "-f", "/srv/"+f.file(), "down")
		return err
	})
}

func (f *floatingSite) survivesFailures(t *testing.T) {
	runParts(t, []part{
		{"stopped-server", f.stopServer},
		{"stopped-plugins", f.stopPlugins},
		{"failed-host", f.failHost},
	})
}

func (f *floatingSite) stopServer(t *testing.T) {
	docker(t, f.owner, "stop", f.server())
	f.awaitMove(t)

	if f.hasAddress(t, f.standby()) {
		t.Errorf("%s has kept the address without a server", f.standby().Name)
	}

	docker(t, f.standby(), "start", f.server())
	f.awaitState(t, f.standby(), "BACKUP")
	f.checkStatus(t)
}

// stopPlugins moves the address while no plugin runs, so that one plugin finds the address on its host when it starts.
func (f *floatingSite) stopPlugins(t *testing.T) {
	for _, h := range f.Hosts() {
		docker(t, h, "plugin", "disable", "-f", driverName)
	}
	f.awaitAnswer(t)

	docker(t, f.owner, "pause", f.server())
	if f.policy {
		// Only a running plugin can allow gratuitous ARP for a new address, so the client's entry must expire.
		f.awaitState(t, f.standby(), "MASTER")
		lab.Must(t)(f.client.Exec(t.Context(), "ip", "neigh", "flush", "dev", "eth0"))
	}
	f.awaitMove(t)
	docker(t, f.standby(), "unpause", f.server())

	for _, h := range f.Hosts() {
		docker(t, h, "plugin", "enable", driverName)
	}
	f.awaitMembers(t, 2)
	f.awaitSettled(t)
}

func (f *floatingSite) failHost(t *testing.T) {
	failed := f.owner
	lab.Must(t)("", failed.PowerOff(t.Context()))
	f.awaitMove(t)

	lab.Must(t)("", failed.Reboot(t.Context()))
	awaitPrints(t, failed, "docker exec "+f.keepalived()+" true", "status=0")

	if f.sharedNamespace {
		// Whether the server starts at boot is a race in Docker. After this restart, it certainly needs the remedy.
		docker(t, failed, "restart", f.keepalived())
		awaitPrints(t, failed, "docker exec "+f.keepalived()+" wget -qO- http://127.0.0.1/", "refused")
		follow(t, "floating-address.md", "After keepalived restarts", func(step *manualStep) { step.run(failed, f.file(), "/srv/"+f.file()) })
	}

	f.awaitSettled(t)
}

// get sends a request from the client. suffix is the part of the URL after the floating address.
func (f *floatingSite) get(t *testing.T, suffix string) (string, error) {
	return f.client.Exec(t.Context(), "curl", "-fsS", "--max-time", "1", "http://"+f.address+suffix)
}

func (f *floatingSite) awaitMove(t *testing.T) {
	t.Helper()

	f.owner = f.standby()
	t.Logf("the address has moved to %s after %s", f.owner.Name, f.awaitAnswer(t))
}

// awaitAnswer waits until the server of the owner answers the client, and sees the client's own address.
func (f *floatingSite) awaitAnswer(t *testing.T) time.Duration {
	t.Helper()
	answers := map[string]string{"/": containerHostname(t, f.owner, f.server()), "/client": f.clientAddress}

	return eventually(t, 15*time.Second, func() error {
		for path, want := range answers {
			if got, err := f.get(t, path); err != nil || got != want {
				return fmt.Errorf("the answer for %s is %q, want %q from %s: %v", path, got, want, f.owner.Name, err)
			}
		}

		return nil
	})
}

// awaitState waits until the current keepalived process of a host is in a VRRP state.
func (f *floatingSite) awaitState(t *testing.T, h *lab.Host, state string) {
	t.Helper()
	awaitPrints(t, h, "docker logs "+f.keepalived()+" 2>&1 | grep -iE 'Starting Keepalived|Entering .* STATE' | tail -n 1", state)
}

func (f *floatingSite) hasAddress(t *testing.T, h *lab.Host) bool {
	t.Helper()
	return strings.Contains(docker(t, h, "exec", f.keepalived(), "ip", "address"), f.address+"/")
}

// awaitSettled waits until both hosts could take the address. It checks that only the owner has it, and that the
// cluster is unaffected.
func (f *floatingSite) awaitSettled(t *testing.T) {
	t.Helper()
	f.awaitState(t, f.standby(), "BACKUP")

	// A host that does not receive these advertisements takes the address before the fifth one.
	packets := lab.Must(t)(f.client.Exec(t.Context(), "timeout", "60", "tcpdump", "--immediate-mode", "-nt", "-i", "eth0", "-c", "5", "vrrp"))
	if senders := slices.Compact(regexp.MustCompile(`IP \S+`).FindAllString(packets, -1)); len(senders) != 1 {
		t.Fatalf("want the advertisements of one host:\n%s", packets)
	}

	if f.hasAddress(t, f.standby()) {
		t.Fatalf("%s has taken the address from %s", f.standby().Name, f.owner.Name)
	}

	f.awaitAnswer(t)
	f.checkStatus(t)
	f.checkUnderlay(t)
}

// checkStatus checks that no host has a problem with the floating address, and waits until other problems have cleared.
func (f *floatingSite) checkStatus(t *testing.T) {
	t.Helper()

	for _, h := range f.Hosts() {
		eventually(t, time.Minute, func() (err error) {
			var status struct{ Problems []problem.Problem }
			lab.Must(t)("", decode(lab.Must(t)(isthmus(t.Context(), h, "status", "--json")), &status))

			for _, p := range status.Problems {
				err = fmt.Errorf("%s reports: %s", h.Name, p)
				if strings.Contains(p.String(), f.address) {
					t.Fatal(err)
				}
			}

			return err
		})
	}
}

func (f *floatingSite) checkUnderlay(t *testing.T) {
	t.Helper()

	var members []cluster.Member
	out := lab.Must(t)(isthmus(t.Context(), f.owner, "members", "--json"))
	lab.Must(t)("", decode(out, &members))

	for _, h := range f.Hosts() {
		if !slices.ContainsFunc(members, func(m cluster.Member) bool { return m.Address.Addr() == h.IP() }) {
			t.Errorf("%s has changed its underlay address: %s", h.Name, out)
		}
	}
}
