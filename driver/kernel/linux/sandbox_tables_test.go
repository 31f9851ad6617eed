//go:build kernel

package linux_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

func TestLinuxSandboxTables(t *testing.T) {
	t.Parallel()
	k := newSpace(t).open()
	box := newSpace(t)
	box.sh("nft add table inet first; nft add table ip first")

	dir := sandboxes(t, box)
	if err := os.WriteFile(filepath.Join(dir, "unmounted"), nil, 0o600); err != nil {
		t.Fatal(err)
	}

	tables, err := k.SandboxTables(t.Context(), dir, dir, filepath.Join(dir, "missing"))
	tables = slices.DeleteFunc(tables, func(table kernel.SandboxTable) bool { return filepath.Dir(table.Sandbox) != dir })
	if err != nil || len(tables) != 2 {
		t.Fatalf("got %v and error %v, want two tables", tables, err)
	}

	for _, table := range slices.Repeat(tables, 2) {
		if err := k.RemoveSandboxTable(t.Context(), table); err != nil {
			t.Error(err)
		}
	}

	if left := box.sh("nft list tables"); left != "" {
		t.Errorf("tables remain: %s", left)
	}
}
