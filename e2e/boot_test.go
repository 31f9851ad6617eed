//go:build e2e && boot

package e2e

import (
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Each test in this file needs its own boot of an emulated machine, with a certain kernel, architecture or command line.
// The tier vm of scripts/test starts them.

// TestBootOldestKernel runs the quick start and every feature on Linux 5.10.
func TestBootOldestKernel(t *testing.T) {
	if release, _ := os.ReadFile("/proc/sys/kernel/osrelease"); !strings.HasPrefix(string(release), "5.10.") {
		t.Fatalf("the kernel is %s", release)
	}

	s := quickStartSite(t, lab.Config{})
	runFeatures(t, s, withoutRow(slices.Concat(featureRows, stockRows), "policy"))

	t.Run("policy", func(t *testing.T) { // The kernel cannot filter packet sockets, which must be the only problem.
		row := selectRows("policy")[0]
		boxes := row.start(t, s)
		checkAttempts(t, row.attempts(s, boxes)...)
		awaitDelivered(t, boxes[0], boxes[1].ip4)
		awaitProblem(t, s.Host(1), problem.PolicyUnguarded, "egress hook")

		if found, err := problemsOn(t.Context(), s.Host(1), "status"); err != nil || len(found) != 1 {
			t.Errorf("status reports %+v, %v", found, err)
		}
	})

	t.Run("locked-memory", func(t *testing.T) { testLockedMemory(t, s) })
}

// testLockedMemory checks that DNS uses nftables without locked memory, and eBPF as far as the hard limit allows it.
func testLockedMemory(t *testing.T, s *site) {
	for _, limit := range []string{"0", "unlimited"} {
		t.Run(limit, func(t *testing.T) {
			h := s.Host(1)
			sh(t, h, "prlimit --pid $(pidof containerd) --memlock=0:"+limit+"; docker plugin disable -f isthmus; docker plugin enable isthmus")

			row := selectRows("vxlan")[0]
			boxes := row.start(t, s)
			checkAttempts(t, row.attempts(s, boxes)...)
			s.awaitHealthy(t)

			tables := sh(t, h, "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' "+boxes[0].name+") nft list tables")
			if usesTable := strings.Contains(tables+"\n", "table ip isthmus\n"); usesTable != (limit != "unlimited") {
				t.Errorf("the container has these tables:\n%s", tables)
			}

			awaitPrints(t, h, "isthmus status", "kernel path", "Linux 5.13")
		})
	}
}

// TestBootARM sends traffic in every mode, with and without the fast path.
func TestBootARM(t *testing.T) {
	if !strings.HasPrefix(runtime.GOARCH, "arm") {
		t.Fatalf("the architecture is %s", runtime.GOARCH)
	}

	s := newSite(t, lab.Config{Hosts: 2})

	for _, row := range selectRows("vxlan", "host-gw", "routed", "encrypted") {
		for _, fast := range []string{"auto", "off"} {
			row := featureRow{row.name, row.args + " -o fast=" + fast, row.traffic}

			t.Run(row.name+"/fast="+fast, func(t *testing.T) {
				boxes := row.start(t, s)

				checkAttempts(t, row.attempts(s, boxes)...)
				awaitBulkTransfer(t, boxes[0], boxes[1], fast == "auto")
				s.awaitHealthy(t)
			})
		}
	}

	runFeatures(t, s, selectRows("macvlan", "ipvlan"))
}

// TestBootHardened is TestHardened on a stock kernel whose command line disables modules and sets global sysctls.
func TestBootHardened(t *testing.T) {
	if line, _ := os.ReadFile("/proc/cmdline"); !strings.Contains(string(line), "module_blacklist=") {
		t.Fatalf("the kernel command line is %s", line)
	}

	testHardened(t, lab.Config{}, slices.Concat(featureRows, stockRows))
}

// TestBootFirewalls runs the rows that need the modules of a stock kernel behind each firewall of the manual.
func TestBootFirewalls(t *testing.T) {
	for _, firewall := range []lab.Firewall{lab.Nftables, lab.UFW, lab.Firewalld} {
		t.Run(string(firewall), func(t *testing.T) {
			s := newSite(t, lab.Config{Hosts: 2, Firewall: firewall})
			runFeatures(t, s, slices.Concat(stockRows, selectRows("encrypted")))
		})
	}
}

// TestBootWithoutIPv6 checks that IPv4 networks work after a boot with ipv6.disable=1, and that IPv6 subnets and
// encrypted overlays are refused.
func TestBootWithoutIPv6(t *testing.T) {
	if lab.HasIPv6() {
		t.Fatal("the kernel has IPv6")
	}

	s := quickStartSite(t, lab.Config{})

	for _, row := range slices.Concat(featureRows, stockRows) {
		isEncryptedOverlay := strings.Contains(row.args, "encrypt=") && !strings.Contains(row.args, "mode=")
		if !row.has("ipv6") && !isEncryptedOverlay {
			runFeatures(t, s, []featureRow{row})
			continue
		}

		t.Run(row.name, func(t *testing.T) {
			_, err := createNetwork(t.Context(), s.Host(1), row.name, row.arguments()...)
			if err == nil || !strings.Contains(err.Error(), "ipv6.disable=1") {
				t.Errorf("got %v, want a refusal that names the boot option", err)
			}
		})
	}
}

// TestBootPairs runs the rows of TestPairs that need both a kernel with ipvlan and an engine with network policy.
func TestBootPairs(t *testing.T) { testPairs(t, "", true) }
