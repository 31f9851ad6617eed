package keys

import (
	"errors"
	"path/filepath"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

func load(t *testing.T, cfg config.Config, m Membership) Loaded {
	t.Helper()

	l, err := Load(cfg, func() (Membership, error) { return m, nil })
	if err != nil {
		t.Fatal(err)
	}

	return l
}

// TestFirstKey checks which hosts without a key generate one, continue without one, or refuse to run.
func TestFirstKey(t *testing.T) {
	seen := map[string]bool{}

	for _, c := range []struct {
		name       string
		join       []string
		membership Membership
		want       problem.Code // empty if the host generates a key
	}{
		{"first host", nil, NoCluster, ""},
		{"new host with JOIN", []string{"host1"}, NoCluster, problem.KeyNeeded},
		{"only member", nil, OnlyMember, ""},
		{"only member with JOIN", []string{"host1"}, OnlyMember, ""},
		{"first of several members", nil, WithOthers, problem.ClusterKeyless},
		{"other member", []string{"host1"}, WithOthers, problem.ClusterKeyless},
	} {
		l, err := Load(config.Config{State: t.TempDir(), Join: c.join}, func() (Membership, error) { return c.membership, nil })

		got, _ := errors.AsType[problem.Problem](err)
		if err == nil && len(l.Problems()) > 0 {
			got = l.Problems()[0]
		}

		if got.Code != c.want || config.IsInvalid(err) != (c.want == problem.KeyNeeded) || l.IsSet() != (c.want == "") {
			t.Errorf("%s: key %t, problem %q, %v; want the problem %q", c.name, l.IsSet(), got.Code, err, c.want)
		}
		if l.IsSet() && seen[l.Key.Key] {
			t.Errorf("%s: two hosts have generated the same key", c.name)
		}

		seen[l.Key.Key] = true
	}

	unreadable := errors.New("unreadable")
	if _, err := Load(config.Config{State: t.TempDir()}, func() (Membership, error) { return NoCluster, unreadable }); !errors.Is(err, unreadable) {
		t.Errorf("with an unreadable cluster state: %v", err)
	}
}

// TestOwnKey follows a key that no file of the user contains through restarts, rotations and resets.
func TestOwnKey(t *testing.T) {
	for _, start := range []Membership{NoCluster, WithOthers} {
		cfg := config.Config{State: t.TempDir()}
		key := load(t, cfg, start).Key
		cfg.Join = []string{"host2"}

		wantKey := func(step string, m Membership) {
			t.Helper()

			if got := load(t, cfg, m); got.Key.Key != key.Key || (key.IsSet() && len(got.Problems()) > 0) {
				t.Fatalf("after %s, the host has another key, or the problems %v", step, got.Problems())
			}
		}

		wantKey("a restart", WithOthers)

		for range 2 { // A host that was invited with the current key rotates it, and knows no earlier keys.
			key = Key{Key: key.Key}.next(time.Hour, time.Now())
			if err := key.write(cfg.State, rotatedFile); err != nil {
				t.Fatal(err)
			}

			wantKey("a rotation", WithOthers)
		}

		if err := stored.Erase(cfg.State); err != nil {
			t.Fatal(err)
		}

		wantKey("a reset", NoCluster)

		key = Key{Key: "the key of another cluster"}
		cfg.Secret = key.Secret()
		wantKey("a change of the settings", NoCluster)

		if disk.Exists(filepath.Join(cfg.State, stored.OwnKeyFile)) {
			t.Error("the host has kept the key of its previous cluster")
		}
	}
}
