package sandbox

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/daemonjson"
)

// fakeHost returns an empty directory in which this process looks for engines until the test ends.
func fakeHost(t *testing.T) string {
	host := t.TempDir()

	UseEngines(host)
	t.Cleanup(func() { engines = engineCache{} })

	return host
}

func writeFiles(t *testing.T, dir string, files map[string]string) {
	for name, content := range files {
		path := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(content), 0o644)); err != nil {
			t.Fatal(err)
		}
	}
}

func TestEngines(t *testing.T) {
	const root = "Uid:\t0\t0\t0\t0\nNSpid:\t7\n"

	for name, c := range map[string]struct{ command, status, config, want string }{
		"default":         {"dockerd", root, "", "/var/run/docker"},
		"flag":            {"dockerd --exec-root=/run/snap.docker", root, "{}", "/run/snap.docker"},
		"separate value":  {"dockerd --exec-root /run/a/ --debug", root, "", "/run/a"},
		"file":            {"dockerd", root, `{"exec-root": "/run/b"}`, "/run/b"},
		"byte-order mark": {"dockerd", root, "\ufeff" + `{"exec-root": "/run/b"}`, "/run/b"},
		"other file":      {"dockerd --config-file /other.json", root, `{"exec-root": "/run/b"}`, "/run/other"},
		"other program":   {"dockerd-wrapper", root, "", ""},
		"other user":      {"dockerd", "Uid:\t1000\t0\t0\t0\nNSpid:\t7\n", "", ""},
		"in a container":  {"dockerd", "Uid:\t0\t0\t0\t0\nNSpid:\t7\t1\n", "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			args := strings.Fields(c.command)
			writeFiles(t, fakeHost(t)+"/proc/7", map[string]string{
				"comm":                        args[0] + "\n",
				"cmdline":                     strings.Join(args, "\x00") + "\x00",
				"status":                      c.status,
				"root/etc/docker/daemon.json": c.config,
				"root/other.json":             `{"exec-root": "/run/other"}`,
			})

			got := ""
			for _, e := range Engines() {
				got += e.ExecRoot
			}

			if got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

// TestEngineRestart checks that the sandboxes of an engine stay accessible until the next engine runs.
func TestEngineRestart(t *testing.T) {
	host := fakeHost(t)

	start := func(pid string) {
		writeFiles(t, host+"/proc/"+pid, map[string]string{
			"comm":                             "dockerd\n",
			"status":                           "Uid:\t0\t0\t0\t0\nNSpid:\t" + pid + "\n",
			"root/var/run/docker/netns/" + pid: "",
		})
	}

	expect := func(name string) {
		t.Helper()

		engines.searched = time.Now().Add(-searchWithoutEngine)
		if got, err := List(); err != nil || !slices.Equal(got, []string{Dir + "/" + name}) {
			t.Errorf("got %v, %v, want the sandbox %s", got, err, name)
		}
	}

	start("7")
	expect("7")

	if err := os.Rename(host+"/proc/7", host+"/exited"); err != nil {
		t.Fatal(err)
	}
	expect("7")

	start("8")
	expect("8")
}

func TestEngineConfig(t *testing.T) {
	for name, c := range map[string]struct {
		command, link string
		isAccessible  bool
		content, err  string
	}{
		"default":                     {"dockerd", "", true, "default", ""},
		"link":                        {"dockerd", "/srv/daemon.json", true, "outside", ""},
		"flag":                        {"dockerd --config-file=/srv/daemon.json", "", true, "outside", ""},
		"default without ptrace":      {"dockerd", "", false, "default", ""},
		"link in /etc without ptrace": {"dockerd", "/etc/other.json", false, "inside", ""},
		"link without ptrace":         {"dockerd", "../../srv/daemon.json", false, "", "/srv/daemon.json"},
		"flag without ptrace":         {"dockerd --config-file /srv/daemon.json", "", false, "", "/srv/daemon.json"},
		"missing default":             {"dockerd", "/etc/gone.json", true, "", ""},
		"missing flag":                {"dockerd --config-file /etc/gone.json", "", true, "", "does not exist"},
		"directory":                   {"dockerd --config-file /srv", "", true, "", "is a directory"},
		"copy":                        {"dockerd --config-file /srv/daemon.json", "", true, "outside", ""},
		"copy without ptrace":         {"dockerd --config-file /srv/daemon.json", "", false, "copy", ""},
		"no file without ptrace":      {"dockerd --config-file /dev/null", "", false, "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			root := t.TempDir()
			writeFiles(t, root, map[string]string{daemonjson.DefaultPath: "default", "etc/other.json": "inside", "srv/daemon.json": "outside"})

			if strings.HasPrefix(name, "copy") {
				writeFiles(t, root, map[string]string{configCopy: "copy"})
			}

			if c.link != "" {
				if err := errors.Join(os.Remove(root+daemonjson.DefaultPath), os.Symlink(c.link, root+daemonjson.DefaultPath)); err != nil {
					t.Fatal(err)
				}
			}

			e := Engine{args: strings.Fields(c.command)}
			if c.isAccessible {
				e.root, _ = os.Open(root)
				defer e.root.Close()

				root = t.TempDir()
			}

			got, err := e.readConfig(root)
			if string(got.Content) != c.content || !strings.Contains(fmt.Sprint(err), cmp.Or(c.err, "<nil>")) {
				t.Errorf("got %q, %v; want %q, %q", got.Content, err, c.content, c.err)
			}
		})
	}
}

func TestCanGrantPtrace(t *testing.T) {
	const all, without = "000001ffffffffff", "000001fffff7ffff"

	for _, c := range []struct {
		name, bounding, nested string
		want                   bool
	}{
		{"containerd", all, "", true},
		{"dockerd", without, "", true},
		{"containerd", without, "", false},
		{"containerd", without, "\t1", true},
	} {
		host := t.TempDir()
		writeFiles(t, host+"/proc/7", map[string]string{
			"comm":   c.name + "\n",
			"status": "Uid:\t0\t0\t0\t0\nNSpid:\t7" + c.nested + "\nCapBnd:\t" + c.bounding + "\nCapAmb:\t0\n",
		})

		if got := CanGrantPtrace(host); got != c.want {
			t.Errorf("%+v: %t", c, got)
		}
	}
}
