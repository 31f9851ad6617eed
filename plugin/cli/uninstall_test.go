package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// TestOwnLinks checks that uninstall selects only what install creates.
func TestOwnLinks(t *testing.T) {
	dir := t.TempDir()
	program := file(t, dir+"/opt/isthmus")
	file(t, dir+"/regular")
	for name, target := range map[string]string{
		"to-binary": program, "to-removed-plugin": dir + "/plugins/" + strings.Repeat("a", 64) + "/rootfs/isthmus",
		"to-other-program": file(t, dir+"/other/isthmus"), "dangling": dir + "/nowhere",
	} {
		symlink(t, target, filepath.Join(dir, name))
	}
	all, _ := filepath.Glob(dir + "/*")
	got := ownLinks([]string{program, ""}, append(all, program, dir+"/to-binary", dir+"/missing")...)
	if want := []string{dir + "/to-binary", dir + "/to-removed-plugin"}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestRemoveFilesKeepsOtherFiles(t *testing.T) {
	for _, other := range []string{"", ".docker/config.json", ".docker/cli-plugins/docker-compose"} {
		home := t.TempDir()
		link := file(t, home+"/.docker/cli-plugins/docker-isthmus")
		if other != "" {
			file(t, filepath.Join(home, other))
		}
		if err := removeFiles(link, link); err != nil {
			t.Fatal(err)
		}
		if disk.Exists(link) || !disk.Exists(filepath.Join(home, other)) || disk.Exists(home+"/.docker") != (other != "") {
			t.Errorf("with %q, the wrong files are left", other)
		}
	}
}

func TestNetworkKinds(t *testing.T) {
	for _, c := range []struct {
		driver, scope, everywhere string
		want                      networkKind
	}{
		{"isthmus", "local", "", localNetwork},
		{"isthmus", "local", "off", localNetwork},
		{"isthmus", "local", "on", sharedNetwork},
		{"isthmus", "local", " True", sharedNetwork},
		{"null", "local", "on", configNetwork},
		{"isthmus", "swarm", "", swarmNetwork},
	} {
		if got := kindOf(engine.Network{Driver: c.driver, Scope: c.scope, Options: map[string]string{"everywhere": c.everywhere}}); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}

func TestLeaveObstacle(t *testing.T) {
	member := func(l ledger.Status, others ...cluster.MemberState) report.Status {
		s := report.Status{Ready: true, Host: "self", Cluster: "c", Ledger: l, Members: []cluster.Member{{ID: "self", State: cluster.Alive}}}
		for _, state := range others {
			s.Members = append(s.Members, cluster.Member{ID: "other", State: state})
		}
		return s
	}
	voter := ledger.Status{Role: ledger.Voter, Reachable: true}
	for name, c := range map[string]struct {
		status report.Status
		want   string
	}{
		"no cluster yet": {report.Status{Ready: true}, "<nil>"},
		"only host":      {member(voter), "<nil>"},
		"last host":      {member(voter, cluster.Left), "<nil>"},
		"one host down":  {member(voter, cluster.Failed, cluster.Alive), "<nil>"},
		"removed":        {member(ledger.Status{Refused: cluster.Forgotten}, cluster.Failed), "<nil>"},
		"no successor":   {member(voter, cluster.Failed), "only voter"},
		"no quorum":      {member(ledger.Status{}, cluster.Alive), "quorum"},
		"not ready":      {report.Status{Problems: []problem.Problem{problem.New(problem.NotReady, problem.Facts{Seen: "bad key"})}}, "bad key"},
	} {
		if got := fmt.Sprint(leaveObstacle(c.status)); !strings.Contains(got, c.want) {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

// TestConfirmTwice checks that each question consumes one line, and that the end of the input means no.
func TestConfirmTwice(t *testing.T) {
	cmd := &cobra.Command{}
	cmd.SetContext(t.Context())
	cmd.SetIn(strings.NewReader("y\n\nyes\n"))
	cmd.SetErr(new(strings.Builder))
	for i, want := range []bool{true, false, true, false} {
		if confirm(cmd, "Continue?") != want {
			t.Errorf("answer %d is not %t", i, want)
		}
	}
}

func TestKeyFilesExcludeLinksAndDevices(t *testing.T) {
	dir := t.TempDir()
	key := file(t, dir+"/key")
	symlink(t, key, dir+"/link")
	u := uninstallation{footprint: &footprint{keys: existing(key, dir+"/link", dir, os.DevNull, "")}}
	if got := u.keyFiles(); !slices.Equal(got, []string{key}) {
		t.Errorf("got %v", got)
	}
}
