package keys

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

func TestLoadKey(t *testing.T) {
	dir := t.TempDir()
	for _, step := range []struct {
		what  string
		given string
		want  string
		kept  bool
	}{
		{"never had one", "", "", false},
		{"the first", "the first key of all", "the first key of all", false},
		{"after an upgrade", "", "the first key of all", true},
		{"and after another start", "", "the first key of all", true},
		{"rotated", "the second key of all", "the second key of all", false},
		{"the new one is kept", "", "the second key of all", true},
	} {
		key, kept, err := loadKey(config.Config{State: dir, Secret: config.Secret(step.given)})
		if err != nil || string(key) != step.want || kept != step.kept {
			t.Errorf("%s: %q, kept %t, %v", step.what, string(key), kept, err)
		}
		if info, err := os.Stat(filepath.Join(dir, config.KeyCopy)); err == nil && info.Mode().Perm() != 0o600 {
			t.Errorf("%s: mode %o", step.what, info.Mode().Perm())
		}
	}
	dir = t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, config.KeyCopy), 0o700); err != nil {
		t.Fatal(err)
	}
	if _, _, err := loadKey(config.Config{State: dir}); err == nil {
		t.Error("runs without a key although the kept one cannot be read")
	}
}

// TestLegacyKey checks that a host that ran with quotes as part of its key keeps that key, like the other hosts in its
// cluster.
func TestLegacyKey(t *testing.T) {
	const bare, quoted = "a secret of the cluster", `"a secret of the cluster"`
	for name, c := range map[string]struct {
		file map[string]string // files in the state directory
		want string
	}{
		"new host":           {nil, bare},
		"ran with them":      {map[string]string{config.KeyCopy: quoted, stored.IdentityFile: ""}, quoted},
		"kept no key":        {map[string]string{stored.IdentityFile: ""}, quoted},
		"began without them": {map[string]string{config.KeyCopy: bare, stored.IdentityFile: ""}, bare},
		"generated a key":    {map[string]string{stored.OwnKeyFile: "its own secret", stored.IdentityFile: ""}, bare},
		"had another":        {map[string]string{config.KeyCopy: "another secret", stored.IdentityFile: ""}, bare},
	} {
		dir := t.TempDir()
		for file, text := range c.file {
			if err := os.WriteFile(filepath.Join(dir, file), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		for range 2 { // the second round simulates a restart
			key, _, err := loadKey(config.Config{State: dir, Secret: config.Secret(bare), LegacySecret: config.Secret(quoted)})
			if err != nil || string(key) != c.want {
				t.Errorf("%s: %q, %v; want %q", name, string(key), err, c.want)
			}
		}
	}
}

// TestRotatedKey checks the expiry and ordering of rotated keys, and which key a host uses for each configured key.
func TestRotatedKey(t *testing.T) {
	now, dir := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC), t.TempDir()
	first := Key{Key: "the first key of all"}
	second := first.next(time.Hour, now)
	third := second.next(time.Hour, now.Add(30*time.Minute))
	if len(third.Former) != 2 {
		t.Fatalf("%+v", third)
	}
	late := third.next(time.Hour, now.Add(80*time.Minute))
	if len(late.Former) != 2 || late.Former[1].Key != second.Key {
		t.Fatalf("expired keys are kept: %+v", late)
	}
	if !first.version().before(second.version()) || second.version().before(first.version()) || third.version().before(third.version()) {
		t.Error("their order is wrong")
	}
	if err := third.write(dir, rotatedFile); err != nil {
		t.Fatal(err)
	}
	for given, want := range map[string]string{first.Key: third.Key, second.Key: third.Key, third.Key: third.Key, "another one that the user chose": "another one that the user chose"} {
		if got, err := readClusterKey(dir, config.Secret(given)); err != nil || got.Key != want {
			t.Errorf("with %q it has %q, %v, want %q", given, got.Key, err, want)
		}
	}
}

// TestKeyForWireGuard pins the derivation of the WireGuard secret, which must be the same in all releases. An empty key
// yields the zero secret.
func TestKeyForWireGuard(t *testing.T) {
	for key, want := range map[string]string{"secret": "FMAgaD9C+fjwPQAMQFFulDu57UczWmDN2+RiENkpIgg=", "": cluster.WireGuardKey{}.String()} {
		if got, err := (Key{Key: key}).WireGuard(); err != nil || got.String() != want {
			t.Errorf("of %q: %s, %v, want %s", key, got, err, want)
		}
	}
}

func TestIsAbandoned(t *testing.T) {
	current, next := keyVersion{1, "b"}, keyVersion{2, "a"}
	for _, c := range []struct {
		name    string
		pending keyVersion
		age     time.Duration
		other   cluster.MemberState
		want    bool
	}{
		{"the rotation may still run", next, time.Second, cluster.Alive, false},
		{"all hosts still use the current key", next, time.Hour, cluster.Alive, true},
		{"the other host has left", next, time.Hour, cluster.Left, true},
		{"a failed host may have switched", next, time.Hour, cluster.Failed, false},
		{"the key is in use already", current, time.Second, cluster.Failed, true},
		{"a concurrent rotation won", keyVersion{1, "a"}, time.Second, cluster.Failed, true},
	} {
		if got := isAbandoned(c.pending, current, c.age, []cluster.Member{{State: cluster.Alive}, {State: c.other}}); got != c.want {
			t.Errorf("%s: got %t", c.name, got)
		}
	}
}

// TestChangedKeyProblems checks that a key file is reported exactly if the next start would not use the current key.
func TestChangedKeyProblems(t *testing.T) {
	const (
		first  = "the first secret of the cluster"
		second = "the second secret of the cluster"
		quoted = `"` + first + `"`
	)
	plain := Key{Key: first}
	rotated := Key{Key: second, Replaced: []string{keyDigest(first)}}

	for _, c := range []struct {
		name, stored, text string
		inUse              Key
		reported           bool
	}{
		{"unchanged", first, first + "\n", plain, false},
		{"reformatted", first, "# comment\r\n" + quoted + "\r\n", plain, false},
		{"overwritten", first, second, plain, true},
		{"emptied", first, "", plain, true},
		{"emptied in a cluster that began without a key", first, "", Key{}.next(time.Hour, time.Now()), true},
		{"too short", first, "short", plain, true},
		{"rotated", first, first, rotated, false},
		{"rotated and updated", first, second, rotated, false},
		{"rotated and overwritten", first, "a secret of another cluster", rotated, true},
		{"quotes are part of the key", quoted, quoted, Key{Key: quoted}, false},
		{"those quotes were removed", quoted, first, Key{Key: quoted}, true},
	} {
		dir := t.TempDir()
		file := filepath.Join(dir, "isthmus.key")
		writeKeyFile(t, file, c.text)
		writeKeyFile(t, filepath.Join(dir, config.KeyCopy), c.stored)

		got := changedKeyProblems(config.SecretFile{Name: file, Path: file}, dir, c.inUse)
		if (len(got) > 0) != c.reported {
			t.Errorf("%s: got %v; want a problem: %t", c.name, got, c.reported)
		}
	}
}

func writeKeyFile(t *testing.T, file, text string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}
