//go:build e2e && machine

package e2e

import (
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestMachineMTU is TestMTU for what only other kernels have: their own WireGuard, and ipvlan.
func TestMachineMTU(t *testing.T) {
	ipvlan := []sortOfNetwork{{name: "ipvlan", options: "-o mode=ipvlan -o parent=eth0", six: 1280, lan: true}}
	transfer(t, lab.Config{Hosts: 2}, slices.Concat(sortsEncrypted, ipvlan), usualWidths)
}
