//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestStoredBackups restores a backup of each release on a new host, and removes the hosts of the backup.
// testdata/COMMIT/backup.json.gz is the output of that release's isthmus backup for the state in host1.tar.gz.
func TestStoredBackups(t *testing.T) {
	t.Parallel()
	h := newSite(t, lab.Config{Hosts: 1}, "docker.source=/dev/null").Host(1) // No engine has the shared networks.

	for _, commit := range releases {
		t.Run(commit, func(t *testing.T) {
			packed, err := os.ReadFile(filepath.Join("testdata", commit, "backup.json.gz"))
			if err != nil {
				t.Fatal(err)
			}

			runScript(t, h, "gunzip >/root/isthmus.json", string(packed), true)

			var original backupFile
			if err := decode(sh(t, h, "cat /root/isthmus.json"), &original); err != nil || len(original.State.Networks) == 0 {
				t.Fatalf("the backup has no networks: %v", err)
			}

			wantSame := func(describe func(*cluster.State) []string) {
				t.Helper()

				now, err := backupOf(t, h)
				if difference := lab.Difference(describe(&original.State), describe(&now.State)); err != nil || difference != "" {
					t.Errorf("the cluster state differs from the backup: %v\n%.2000s", err, difference)
				}
			}

			if commit == "aab5a6b" || commit == "0be2223" {
				// An update has added a reader to a shared network. The comparisons below cover it only if it was decoded.
				shared := strings.Join(describeSharedNetworks(&original.State), "\n")
				if !strings.Contains(shared, `"labels.metrics":"prometheus"`) {
					t.Errorf("the shared networks of the backup lack the reader:\n%.2000s", shared)
				}
			}

			sh(t, h, "isthmus restore --force /root/isthmus.json")
			defer sh(t, h, "isthmus reset --force")
			wantSame(describeNetworksAndLeases)

			for id := range original.State.Hosts {
				sh(t, h, "isthmus node rm --dead --force "+string(id))
			}

			wantSame(describeSharedNetworks)
		})
	}
}

func describeNetworksAndLeases(state *cluster.State) (lines []string) {
	for _, n := range state.Networks {
		lines = append(lines, fmt.Sprint(n.Def.VNI, describeNetwork(state, n)))
	}
	for _, lease := range state.Leases.All() {
		lines = append(lines, fmt.Sprint(lease))
	}

	slices.Sort(lines)

	return lines
}

func describeSharedNetworks(state *cluster.State) (lines []string) {
	for _, n := range state.Shared() {
		lines = append(lines, describeNetwork(state, n))
	}

	return lines
}
