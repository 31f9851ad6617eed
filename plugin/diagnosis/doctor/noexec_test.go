package doctor

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestNoexec checks that the mount option is the only finding, because starting Docker or the plugin would fail.
func TestNoexec(t *testing.T) {
	for name, tt := range map[string]struct {
		change func(*Facts)
		code   problem.Code
		ends   string
	}{
		"running":  {func(*Facts) {}, problem.PluginNoexecAtRisk, "/data/plugins"},
		"disabled": {func(f *Facts) { f.Status, f.Plugins[0].Enabled = nil, false }, problem.PluginNoexec, "docker plugin enable --timeout 0 isthmus:latest"},
		"panicked": {func(f *Facts) { f.Status, f.EngineErr = nil, engine.ErrStopped }, problem.PluginNoexec, "systemctl start docker"},
	} {
		f := healthy()
		tt.change(&f)
		f.Noexec = new(Collector).noexecProblems(f, "/data/plugins", f.Plugins, func(string) bool { return true })

		found := Examine(f).Findings
		if found[0].Code != tt.code || !strings.HasSuffix(found[0].Problem.Run, tt.ends) || found[1].Code != "" {
			t.Errorf("%s: %+v", name, found[:2])
		}
	}
}

// TestMovedDataDirectory checks that doctor examines the new directory even if it runs from the previous one.
func TestMovedDataDirectory(t *testing.T) {
	moved := t.TempDir()
	config := filepath.Join(moved, "daemon.json")
	if err := os.WriteFile(config, []byte("\ufeff"+`{"data-root": "`+moved+`"}`), 0o644); err != nil {
		t.Fatal(err)
	}

	if got := pluginsDir(config, "/var/lib/docker/plugins/a/rootfs/isthmus"); got != moved+"/plugins" {
		t.Errorf("the plugins are in %s", got)
	}
}
