//go:build e2e && boot

package e2e

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Each test in this file needs its own boot of an emulated machine, with a certain kernel, architecture or command line.
// scripts/test has a tier for each.

// TestBootOldestKernel runs the quick start and every feature on Linux 5.10.
func TestBootOldestKernel(t *testing.T) {
	if release, _ := os.ReadFile("/proc/sys/kernel/osrelease"); !strings.HasPrefix(string(release), "5.10.") {
		t.Fatalf("the kernel is %s", release)
	}

	s := quickStartSite(t, lab.Config{})
	runFeatures(t, s, withoutRow(slices.Concat(featureRows, stockRows), "policy"))

	t.Run("policy", func(t *testing.T) { // The kernel cannot filter packet sockets, which must be the only problem.
		row := selectRows("policy")[0]
		checkAttempts(t, row.attempts(s, row.start(t, s))...)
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
			if usesTable := strings.Contains(tables, "table ip isthmus"); usesTable != (limit != "unlimited") {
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

// awaitBulkTransfer waits until a transfer arrives intact, and both hosts have used the expected path for it.
func awaitBulkTransfer(t *testing.T, from, to *box, wantFast bool) {
	hosts := []*lab.Host{from.host, to.host}

	fastPackets := func() (sent [2]int) {
		for i, h := range hosts {
			var status struct{ Fast struct{ Out int } }

			out, err := isthmus(t.Context(), h, "status", "--json")
			if err := errors.Join(err, decode(out, &status)); err != nil {
				t.Fatal(err)
			}

			sent[i] = status.Fast.Out
		}

		return sent
	}

	// The limit allows a busy host to repeat the self-test of the fast path.
	eventually(t, 30*time.Second, func() error {
		before := fastPackets()
		from.must(t, "box", "tcp", to.ip4, "--size", "1000000", "--timeout", "1m")

		for i, after := range fastPackets() {
			if isFast := after > before[i]; isFast != wantFast {
				status, _ := isthmus(t.Context(), hosts[i], "status")
				return fmt.Errorf("%d packets took the fast path:\n%s", after-before[i], status)
			}
		}

		return nil
	})
}

// TestBootHardened is TestHardened on a stock kernel whose command line disables modules and sets global sysctls.
func TestBootHardened(t *testing.T) {
	if line, _ := os.ReadFile("/proc/cmdline"); !strings.Contains(string(line), "module_blacklist=") {
		t.Fatalf("the kernel command line is %s", line)
	}

	testHardened(t, lab.Config{}, slices.Concat(featureRows, stockRows))
}

// TestBootWithoutIPv6 checks that IPv4 networks work after a boot with ipv6.disable=1, and that the others are refused.
func TestBootWithoutIPv6(t *testing.T) {
	if lab.HasIPv6() {
		t.Fatal("the kernel has IPv6")
	}

	s := quickStartSite(t, lab.Config{})

	for _, row := range slices.Concat(featureRows, stockRows) {
		if !row.has("ipv6") && !strings.Contains(row.args, "encrypt=") {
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
