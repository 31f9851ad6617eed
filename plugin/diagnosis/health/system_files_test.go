package health

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
)

func shell(t *testing.T, dir, script string) {
	t.Helper()

	cmd := exec.CommandContext(t.Context(), "sh", "-ec", script)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v: %s", script, err, out)
	}
}

// TestSystemFiles checks the warnings as seen from the host, from a managed plugin, and from a managed plugin without
// the host's /run.
func TestSystemFiles(t *testing.T) {
	const (
		host = `mkdir -p etc/systemd/system/sysinit.target.wants run/systemd/resolve run/systemd/units var plugin
			ln -s /run var/run
			touch etc/hosts run/systemd/resolve/stub-resolv.conf
			ln -s ../run/systemd/resolve/stub-resolv.conf etc/resolv.conf
			ln -s /lib/systemd/system/systemd-resolved.service etc/systemd/system/sysinit.target.wants/
			ln -s 0123abcd run/systemd/units/invocation:systemd-resolved.service; `
		stop    = "rm run/systemd/units/*; "
		disable = "rm etc/systemd/system/*.wants/*; "

		noHosts  = "system-file-at-risk /etc/hosts"
		noResolv = "system-file-at-risk /etc/resolv.conf"
		disabled = "resolved-disabled /etc/resolv.conf"
	)
	linkTo := func(target string) string { return "ln -sfn " + target + " etc/resolv.conf; " }

	for _, c := range []struct {
		name, change string
		want         [3]string
	}{
		{"healthy", "", [3]string{}},
		{"no hosts file", "rm etc/hosts; ", [3]string{noHosts, noHosts, noHosts}},
		{"dangling in /etc", linkTo("gone"), [3]string{noResolv, noResolv, noResolv}},
		{"dangling in /var/run", linkTo("/var/run/gone"), [3]string{noResolv, noResolv, ""}},
		{"dangling elsewhere", linkTo("/srv/gone"), [3]string{noResolv, "", ""}},
		{"in a mount below /run", linkTo("/run/mounted/gone"), [3]string{noResolv, "", ""}},
		{"through /run to elsewhere", "touch var/dns; ln -s /var run/out; " + linkTo("/run/out/dns"), [3]string{}},
		{"stopped but enabled", stop, [3]string{}},
		{"enabled outside /etc", disable, [3]string{}},
		{"disabled and stopped", disable + stop, [3]string{disabled, disabled, ""}},
		{"masked", "ln -s /dev/null etc/systemd/system/systemd-resolved.service; ", [3]string{disabled, disabled, disabled}},
		{"disabled, and the target is gone", disable + stop + "rm -r run/systemd/resolve; ", [3]string{noResolv, noResolv, ""}},
		{"disabled and unused", disable + stop + linkTo("hosts"), [3]string{}},
	} {
		t.Run(c.name, func(t *testing.T) {
			root := t.TempDir()
			shell(t, root, host+c.change+"cp -a etc plugin/")

			plugin := filepath.Join(root, "plugin")
			views := []HostView{
				{Root: root},
				{Root: plugin, OnlyEtc: true, Run: filepath.Join(root, "run"), RunMounts: []string{"/run/mounted"}},
				{Root: plugin, OnlyEtc: true},
			}
			for i, view := range views {
				var got []string
				for _, p := range view.Warnings() {
					got = append(got, string(p.Code), p.Subject)
				}
				if strings.Join(got, " ") != c.want[i] {
					t.Errorf("view %d: got %q, want %q", i, got, c.want[i])
				}
			}
		})
	}
}

// TestCreateCommand checks that the remedy keeps a backup of a dangling link, and never replaces a file that exists.
func TestCreateCommand(t *testing.T) {
	create := string(problem.CreateCommand("file"))

	shell(t, t.TempDir(), create+"; test -f file")
	shell(t, t.TempDir(), "ln -s gone/file file; "+create+"; test -f file; test -L file~")
	shell(t, t.TempDir(), "echo kept >target; ln -s target file; "+create+"; test -L file; grep -q kept file")
}
