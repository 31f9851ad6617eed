package config

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/text/encoding/unicode"
)

func settingsFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "isthmus.conf")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// TestSettingsFile checks the different ways in which users write the same setting.
func TestSettingsFile(t *testing.T) {
	for name, text := range map[string]string{
		"plain":                 "JOIN=host1,host2",
		"end of line":           "JOIN=host1,host2\n",
		"with a former setting": "SCOPE=local\nJOIN=host1,host2\nNAMES=on\n",
		"from Windows":          "\ufeffJOIN=host1,host2\r\nNAMES=on\r\n",
		"quoted":                `JOIN="host1,host2"`,
		"quoted otherwise":      "JOIN='host1,host2'",
		"for a shell":           "export JOIN=host1,host2",
		"with spaces":           "  JOIN = host1, host2  ",
		"twice":                 "JOIN=host9\nJOIN=host1,host2",
		"with comments":         "# JOIN=host9\n\n#JOIN=host9\nJOIN=host1,host2",
	} {
		c, err := check(t, "--node-name=host1", "--settings="+settingsFile(t, text))
		if err != nil || strings.Join(c.Join, " ") != "host1 host2" {
			t.Errorf("%s: %v, %v; want host1 and host2", name, c.Join, err)
		}
	}
}

func TestSettingsFileRefused(t *testing.T) {
	for text, want := range map[string]string{
		"NAMES=on\nJION=host1":      `line 2: unknown setting "JION"`,
		"CLUSTER-KEY=0123456789abc": `line 1: unknown setting "CLUSTER-KEY"`,
		"GOSSIP_PORT=http":          `GOSSIP_PORT: "http" is not a valid port`,
		"key.source=/":              "read KEY_FILE: read /",
	} {
		_, err := check(t, "--node-name=host1", "--settings="+settingsFile(t, text))
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "0123456789") {
			t.Errorf("%s: %v; want %s", text, err, want)
		}
	}
	if _, err := check(t, "--node-name=host1", "--settings=/none"); err == nil {
		t.Error("a file that is not there is no error")
	}
}

// TestSettingsFileWithFlagsAndKey checks that flags override the file, and that the key is read from the same
// directory.
func TestSettingsFileWithFlagsAndKey(t *testing.T) {
	file := settingsFile(t, "GOSSIP_PORT=1\nVXLAN_PORT=2\nKEY_FILE=\ndocker.source=/run/other.sock")
	if err := os.WriteFile(filepath.Join(filepath.Dir(file), "key"), []byte("0123456789abcdef"), 0o600); err != nil {
		t.Fatal(err)
	}
	c, err := check(t, "--node-name=host1", "--settings="+file, "--gossip-port=3")
	if err != nil || c.GossipPort != 3 || c.VXLANPort != 2 || c.DockerSocket != "/run/other.sock" || string(c.Secret) != "0123456789abcdef" {
		t.Errorf("%+v, %v", c, err)
	}
}

// TestPackagedSettings checks that the packaged settings file lists all settings with their default values.
func TestPackagedSettings(t *testing.T) {
	b, err := os.ReadFile("../../packaging/isthmus.conf")
	if err != nil {
		t.Fatal(err)
	}
	text := regexp.MustCompile(`(?m)^#([A-Za-z_.]+=)`).ReplaceAllString(string(b), "$1")
	got, err := check(t, "--node-name=host1", "--settings="+settingsFile(t, text))
	if err != nil {
		t.Fatal(err)
	}
	want, err := check(t, "--node-name=host1", "--docker-socket=/var/run/docker.sock")
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(fmt.Sprintf("%+v", want), fmt.Sprintf("%+v", got)); diff != "" {
		t.Errorf("packaging/isthmus.conf is not what a host does without it (-want +got):\n%s", diff)
	}
	for _, f := range reflect.VisibleFields(reflect.TypeFor[Settings]()) {
		name := f.Tag.Get("env")
		if withheld := name == "" || name == "CLUSTER_KEY"; !withheld && !strings.Contains(text, "\n"+name+"=") {
			t.Errorf("packaging/isthmus.conf does not name %s", name)
		}
	}
}

// encodings returns text in the various encodings and line endings in which users save files.
func encodings(t testing.TB, text string) map[string]string {
	utf16 := func(e unicode.Endianness, mark unicode.BOMPolicy) string {
		s, err := unicode.UTF16(e, mark).NewEncoder().String(text)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	return map[string]string{
		"as it is":                text,
		"with a byte-order mark":  "\ufeff" + text,
		"UTF-16 of PowerShell":    utf16(unicode.LittleEndian, unicode.UseBOM),
		"big-endian UTF-16":       utf16(unicode.BigEndian, unicode.UseBOM),
		"with line ends of DOS":   strings.ReplaceAll(text, "\n", "\r\n"),
		"with those of Macintosh": strings.ReplaceAll(text, "\n", "\r"),
		"with a blank line first": "\n" + text,
	}
}

func write(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// TestFileEncodings checks that files are parsed identically, regardless of their encoding.
func TestFileEncodings(t *testing.T) {
	const key = "kR0nZ3Jm8cV5tq1yXw7bUu2sLd4fGh6j"
	for how, text := range map[string]string{
		"plain": key + "\n", "in quotes": `"` + key + `"`, "in others": "'" + key + "'\n", "with spaces around": "  " + key + " \t\n",
		"below a comment": "# Schlüssel der Hosts\n" + key + "\n", "in quotes below a comment": "# of all hosts\n\n \" " + key + " \"\n",
	} {
		for save, text := range encodings(t, text) {
			c, err := check(t, "--node-name=a", "--key-file="+write(t, text))
			if err != nil || string(c.Secret) != key || len(c.Warnings) > 0 {
				t.Errorf("key %s, %s: %q, %v, %v", how, save, string(c.Secret), c.Warnings, err)
			}
		}
	}
	for save, text := range encodings(t, "# für alle Hosts\nexport JOIN = \"host1, host2\" # the first two\nCLUSTER_KEY='"+key+"'\nnames=off # \"here\"\n") {
		c, err := check(t, "--node-name=a", "--settings="+write(t, text))
		if err != nil || strings.Join(c.Join, " ") != "host1 host2" || string(c.Secret) != key || c.Names {
			t.Errorf("settings, %s: %+v, %v", save, c, err)
		}
	}
	for save, text := range encodings(t, "# für Router\n192.0.2.1 first\n192.0.2.2 second\n") {
		c, err := check(t, "--node-name=a", "--bgp-as=65001", "--bgp-peers=192.0.2.1 as=65000, 192.0.2.2 as=65000", "--bgp-passwords="+write(t, text))
		if err != nil || c.BGP.Peers[0].Password != "first" || c.BGP.Peers[1].Password != "second" {
			t.Errorf("BGP passwords, %s: %v", save, err)
		}
	}
}

func TestUnmarkedUTF16IsRefused(t *testing.T) {
	for _, order := range []unicode.Endianness{unicode.LittleEndian, unicode.BigEndian} {
		text, _ := unicode.UTF16(order, unicode.IgnoreBOM).NewEncoder().String("# a comment\nJOIN=host1\n")
		file := write(t, text)

		for _, args := range [][]string{
			{"--node-name=a", "--settings=" + file},
			{"--node-name=a", "--bgp-as=65001", "--bgp-peers=192.0.2.1 as=65000", "--bgp-passwords=" + file},
		} {
			if _, err := check(t, args...); err == nil || !strings.Contains(err.Error(), "UTF-16 without a byte-order mark") {
				t.Errorf("%s: got %v", args, err)
			}
		}

		if _, err := check(t, "--node-name=a", "--bgp-passwords="+file); err != nil {
			t.Errorf("an unused password file causes the error %v", err)
		}
	}
}

// TestLegacySecret checks compatibility with releases before 0.3.0, which stripped only the whitespace around a key.
// Both parsers must agree on keys that are written as the manual describes, and on keys that merely look like comments.
func TestLegacySecret(t *testing.T) {
	for text, differs := range map[string]bool{
		"0123456789abcdef\r\n": false, "correct horse battery staple": false, "#0123456789abcdef": false, "0123456789abcdef #x": false,
		"two lines of 0123456789\nand more\n": false, `"fourteen bytes"`: false,
		`"0123456789abcdef"`: true, "\ufeff0123456789abcdef": true, "# a comment\n0123456789abcdef": true,
	} {
		c, err := check(t, "--node-name=a", "--key-file="+write(t, text))
		if err != nil {
			t.Fatal(err)
		}
		before := c.Secret
		if differs {
			before = c.LegacySecret
		}
		if string(before) != strings.TrimSpace(text) || differs != (len(c.LegacySecret) > 0) {
			t.Errorf("%q: now %q, before %q", text, string(c.Secret), string(c.LegacySecret))
		}
	}
}

// FuzzFormatSecret checks that a key survives a round trip through a key file, including keys parsed by releases before
// 0.3.0.
func FuzzFormatSecret(f *testing.F) {
	for _, s := range []string{"0123456789abcdef", `"0123456789abcdef"`, "\ufeff0123456789abcdef", "# a comment\n0123456789abcdef", `""0123456789abcdef"`} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		if len(s) < minSecretLength || strings.TrimSpace(s) != s || strings.ContainsAny(s, "\x00\r") {
			t.Skip("not a key that a file can contain")
		}
		if got := parseSecret([]byte(FormatSecret(Secret(s)) + "\n")); got != s {
			t.Errorf("%q becomes %q", s, got)
		}
	})
}

// TestSecretFileOfManagedPlugin checks how a managed plugin reads a host file that a setting names, including missing
// files and symbolic links.
func TestSecretFileOfManagedPlugin(t *testing.T) {
	const secret = "0123456789abcdef"
	was := hostRoot
	hostRoot = t.TempDir()
	t.Cleanup(func() { hostRoot = was })
	in := func(name string) string { return filepath.Join(hostRoot, name) }
	if err := errors.Join(os.MkdirAll(in("proc/1"), 0o700), os.Mkdir(in("etc"), 0o700),
		os.WriteFile(in("etc/key"), []byte(secret), 0o600), os.Symlink("/nowhere/key", in("etc/link")),
		os.Symlink("/etc", in("etc/dir")), os.Symlink("/etc/dir/key", in("etc/absolute")), os.Symlink("/run/secrets", in("etc/secrets"))); err != nil {
		t.Fatal(err)
	}
	mount := write(t, secret)
	for _, c := range []struct {
		name, mount string
		want        SecretFile
		text, says  string
	}{
		{name: "/etc/key", mount: os.DevNull, want: SecretFile{Name: "/etc/key", Path: in("etc/key")}, text: secret},
		{name: "/etc/key", mount: mount, want: SecretFile{Name: "/etc/key", Path: in("etc/key")}, text: secret},
		{name: "/etc/gone", mount: os.DevNull, want: SecretFile{Name: "/etc/gone", Path: in("etc/gone"), Missing: true}},
		{name: mount, mount: mount, want: SecretFile{Name: mount, Path: mount, Mounted: true}, text: secret},
		{name: os.DevNull, mount: os.DevNull},
		{name: "/etc/key", mount: write(t, "another secret of it"), says: "set only one of them"},
		{name: "/etc/dir/key", mount: os.DevNull, want: SecretFile{Name: "/etc/dir/key", Path: in("etc/dir/key")}, text: secret},
		{name: "/etc/absolute", mount: os.DevNull, want: SecretFile{Name: "/etc/absolute", Path: in("etc/absolute")}, text: secret},
		{name: "/etc/dir/gone", mount: os.DevNull, want: SecretFile{Name: "/etc/dir/gone", Path: in("etc/dir/gone"), Missing: true}},
		{name: "/etc/link", mount: os.DevNull, want: SecretFile{Name: "/etc/link", Path: in("etc/link"), Missing: true, Outside: "/nowhere/key"}},
		{name: "/etc/../root/key", mount: os.DevNull, says: "a file in /etc"},
		{name: secret, mount: os.DevNull, says: "a file in /etc"},
	} {
		f, b, err := readSecretFile("KEY_FILE", c.name, c.mount)
		if f != c.want || string(b) != c.text || (err != nil) != (c.says != "") {
			t.Errorf("%s: %+v, %q, %v", c.name, f, b, err)
		}
		if err != nil && (!strings.Contains(err.Error(), c.says) || strings.Contains(err.Error(), secret)) {
			t.Errorf("%s: %v; want %q", c.name, err, c.says)
		}
		if _, err := f.Stat(); c.text != "" && err != nil {
			t.Errorf("%s was read, but: %v", c.name, err)
		}
	}

	// If a symbolic link leaves /etc, a host that has a copy of the secret keeps running. A host without a copy gets an
	// error that names the cause.
	for copied, s := range map[string]Settings{
		KeyCopy:      {KeyFile: "/etc/secrets/file"},
		PasswordCopy: {BGPPasswordFile: "/etc/secrets/file", BGPAS: "65001", BGPPeers: "192.0.2.1 as=65000"},
	} {
		s.NodeName, s.State = "host1", t.TempDir()
		if _, err := s.Check(); err == nil || !strings.Contains(err.Error(), "points to /run/secrets/file") {
			t.Errorf("without a copy of %s: %v", copied, err)
		}
		if err := os.WriteFile(filepath.Join(s.State, copied), []byte(secret), 0o600); err != nil {
			t.Fatal(err)
		}
		if c, err := s.Check(); err != nil || len(c.Warnings) != 1 || c.Warnings[0].Code != "file-outside" {
			t.Errorf("with a copy of %s: %v, %v", copied, c.Warnings, err)
		}
	}
}

func TestResolveSocket(t *testing.T) {
	dir := t.TempDir()
	for path, want := range map[string]string{dir: dir + "/docker.sock", os.DevNull: os.DevNull, dir + "/later.sock": dir + "/later.sock"} {
		if got := ResolveSocket(path); got != want {
			t.Errorf("%s: %s, want %s", path, got, want)
		}
	}
}
