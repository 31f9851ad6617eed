//go:build e2e && release

package e2e

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"debug/buildinfo"
	"debug/elf"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

const released = "../build/release" // written by scripts/release

// architectures lists the architectures of a release. The test machine has the first one; the other binaries run under
// qemu.
var architectures = []struct {
	name    string
	machine elf.Machine
	qemu    string
}{
	{"amd64", elf.EM_X86_64, ""},
	{"arm64", elf.EM_AARCH64, "qemu-aarch64-static"},
	{"armv7", elf.EM_ARM, "qemu-arm-static"},
}

// TestReleaseFiles checks that each plugin archive has the layout that Docker expects and contains a static binary for
// its architecture.
func TestReleaseFiles(t *testing.T) {
	listed := sbom(t)
	here, err := filepath.Abs("..")
	if err != nil {
		t.Fatal(err)
	}
	for _, a := range architectures {
		t.Run(a.name, func(t *testing.T) {
			files := archive(t, artifact(t, "isthmus-plugin_*_linux_"+a.name+".tar.gz"))
			if names := slices.Sorted(maps.Keys(files)); !slices.Equal(names, []string{"isthmus-plugin/config.json", "isthmus-plugin/rootfs/isthmus"}) {
				t.Fatalf("the archive has %v", names)
			}
			var config struct{ Entrypoint []string }
			if err := json.Unmarshal(files["isthmus-plugin/config.json"], &config); err != nil || !slices.Equal(config.Entrypoint, []string{"/isthmus", "serve"}) {
				t.Errorf("config.json: %v, entrypoint %v", err, config.Entrypoint)
			}
			program := files["isthmus-plugin/rootfs/isthmus"]
			f, err := elf.NewFile(bytes.NewReader(program))
			if err != nil {
				t.Fatal(err)
			}
			if f.Machine != a.machine {
				t.Errorf("the program is for %s, want %s", f.Machine, a.machine)
			}
			for _, p := range f.Progs {
				if p.Type == elf.PT_INTERP || p.Type == elf.PT_DYNAMIC {
					t.Errorf("the program is not static: it has %s", p.Type)
				}
			}
			if bytes.Contains(program, []byte(here)) {
				t.Errorf("the program says that it was built in %s", here)
			}
			alone := archive(t, artifact(t, "isthmus_*_linux_"+a.name+".tar.gz"))
			if !bytes.Equal(alone["isthmus"], program) || len(alone["licenses.txt"]) == 0 || len(alone["LICENSE"]) == 0 {
				t.Errorf("the archive of the program has %v, or another program", slices.Sorted(maps.Keys(alone)))
			}
			build, err := buildinfo.Read(bytes.NewReader(program))
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range build.Deps {
				if !listed[m.Path+"@"+m.Version] {
					t.Errorf("%s %s is not in the SBOM", m.Path, m.Version)
				}
			}
		})
	}
}

// TestReleaseReproducible checks that building the same source in another directory produces identical files.
func TestReleaseReproducible(t *testing.T) {
	dir := t.TempDir()
	shell(t, `tar -C .. --exclude ./build -cf - . | tar -C "$1" -xf -`, dir)
	shell(t, `"$1"/scripts/release`, dir)
	first, err := os.ReadFile(released + "/SHA256SUMS")
	if err != nil {
		t.Fatal(err)
	}
	again, err := os.ReadFile(filepath.Join(dir, "build/release/SHA256SUMS"))
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(first, again) {
		t.Errorf("other bytes, if scripts/release ran on this source:\n%s\nand then\n%s", first, again)
	}
	shell(t, `cd "$1" && sha256sum --check --strict --quiet SHA256SUMS`, released)
	// make push builds only the plugin, which must be identical as well.
	plugin := artifact(t, "isthmus-plugin_*_linux_amd64.tar.gz")
	shell(t, `cd "$1"; umask 077; GOARCH=amd64 scripts/build "$2/isthmus"; scripts/pluginarchive "$2/isthmus" "$2/plugin.tar.gz"`, "..", dir)
	shell(t, `cmp "$1" "$2/plugin.tar.gz"`, plugin, dir)
}

// TestReleaseInstalls runs the binaries of the other architectures, and installs the native plugin as a user would.
func TestReleaseInstalls(t *testing.T) {
	l := lab.New(t, lab.Config{Hosts: 1})
	h := l.Host(1)
	const dir = "/var/tmp/release"
	if err := h.CopyDir(released, dir); err != nil {
		t.Fatal(err)
	}
	for _, a := range architectures[1:] {
		t.Run(a.name, func(t *testing.T) {
			emulated(t, h, dir+"/"+a.name, a.qemu, artifact(t, "isthmus_*_linux_"+a.name+".tar.gz"))
		})
	}

	plugin := filepath.Base(artifact(t, "isthmus-plugin_*_linux_amd64.tar.gz"))
	t.Run("binary", func(t *testing.T) {
		unpack, _, _ := strings.Cut(block(t, "../docs/install.md", "isthmus serve"), "\n")
		sh(t, h, "cd "+dir+"; "+unpack+"; isthmus version; rm /usr/local/bin/isthmus")
	})
	t.Run("unpacked", func(t *testing.T) {
		must := lab.Must(t)
		must(h.Exec(t.Context(), "tar", "-C", dir, "-xf", dir+"/"+plugin))
		must(h.Docker(t.Context(), "plugin", "create", "unpacked", dir+"/isthmus-plugin"))
		must(h.Docker(t.Context(), "plugin", "rm", "unpacked"))
	})
	t.Run("registry", func(t *testing.T) {
		must := lab.Must(t)
		shell(t, `CGO_ENABLED=0 go build -o "$1" ../scripts/pluginpush`, h.Path(dir+"/pluginpush"))
		must(h.Exec(t.Context(), dir+"/pluginpush", "http://"+l.Registry()+"/isthmus", dir+"/"+plugin, "1.0.0", "latest"))
		if err := h.InstallPlugin(t.Context(), l.Registry()+"/isthmus"); err != nil {
			t.Fatal(err)
		}
		must(h.Docker(t.Context(), "network", "create", "-d", "isthmus:latest", "--ipam-driver", "isthmus:latest", "app"))
		must(h.Docker(t.Context(), "run", "--rm", "--network", "app", lab.Image, "true"))
		must(h.Docker(t.Context(), "network", "rm", "app"))
	})
}

// TestReleaseQuickStart runs the quick start on the oldest and the newest engine, with the executable of the release and with
// one that make build has produced in a new clone.
func TestReleaseQuickStart(t *testing.T) {
	dir := t.TempDir()
	shell(t, `tar -C "$2" -xf "$1" isthmus`, artifact(t, "isthmus_*_linux_amd64.tar.gz"), dir)
	shell(t, `git clone -q "file://$(git rev-parse --show-toplevel)" "$1/clone" && make -C "$1/clone" build`, dir)

	for name, engine := range map[string]string{"oldest": tree.OldEngine(t.Context()), "newest": "moby"} {
		for source, program := range map[string]string{"release": dir + "/isthmus", "clone": dir + "/clone/build/isthmus"} {
			t.Run(name+"-"+source, func(t *testing.T) {
				s := &site{Lab: lab.New(t, lab.Config{Hosts: 3, Engine: engine})}
				runQuickStartWith(t.Context(), t, s.Lab, program, "")
				s.awaitHealthy(t)

				for _, h := range s.Hosts() {
					awaitPrints(t, h, "docker plugin inspect -f {{.PluginReference}} isthmus", "127.0.0.1:")
				}
			})
		}
	}
}

// emulated runs the binary of another architecture under qemu user mode. It can only check that the plugin responds to
// Docker. qemu supports netlink for links and routes but not for nftables and conntrack, so the plugin reports that it
// is not ready.
func emulated(t *testing.T, h *lab.Host, dir, qemu, archived string) {
	must := lab.Must(t)
	isthmus := func(args ...string) []string {
		return slices.Concat([]string{qemu, dir + "/isthmus", "--socket", dir + "/isthmus.sock"}, args)
	}
	must(h.Exec(t.Context(), "mkdir", dir))
	must(h.Exec(t.Context(), "tar", "-C", dir, "-xf", filepath.Join(filepath.Dir(dir), filepath.Base(archived))))
	if printed := must(h.Exec(t.Context(), isthmus("version")...)); !strings.HasPrefix(printed, "isthmus ") {
		t.Errorf("isthmus version says %q", printed)
	}
	if printed := must(h.Exec(t.Context(), isthmus("licenses")...)); !strings.Contains(printed, "Mozilla Public License") {
		t.Errorf("isthmus licenses has no MPL: %.200q", printed)
	}

	ctx, stop := context.WithCancel(t.Context())
	serve := h.Command(ctx, isthmus("serve", "--advertise", h.IP().String(), "--docker-socket", "/dev/null", "--state", dir+"/state")...)
	var log bytes.Buffer
	serve.Stdout, serve.Stderr = &log, &log
	if err := serve.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		stop()
		serve.Wait()
		if t.Failed() {
			t.Logf("the plugin said:\n%s", log.String())
		}
	}()
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", h.Path(dir+"/isthmus.sock"))
	}}}
	eventually(t, 30*time.Second, func() error {
		resp, err := client.Post("http://isthmus/Plugin.Activate", "application/json", nil)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		b, err := io.ReadAll(resp.Body)
		if err == nil && !strings.Contains(string(b), "NetworkDriver") {
			err = fmt.Errorf("Plugin.Activate answers %s: %s", resp.Status, b)
		}
		return err
	})
	eventually(t, 30*time.Second, func() error { // a newer qemu may allow more checks
		printed, _ := h.Exec(t.Context(), isthmus("status")...)
		if !strings.Contains(printed, "open netlink: protocol not supported") {
			return fmt.Errorf("isthmus status says:\n%s", printed)
		}
		return nil
	})
}

// shell runs a script on the test machine in the current directory.
func shell(t *testing.T, script string, args ...string) {
	t.Helper()
	if out, err := exec.CommandContext(t.Context(), "sh", append([]string{"-euc", script, "sh"}, args...)...).CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
}

// artifact returns the only release file that matches a pattern.
func artifact(t *testing.T, pattern string) string {
	t.Helper()
	found, err := filepath.Glob(filepath.Join(released, pattern))
	if err != nil || len(found) != 1 {
		t.Fatalf("find %s in %s: %v, %v: run scripts/release first", pattern, released, found, err)
	}
	return found[0]
}

// archive returns the files in a tar.gz archive and checks that root owns all of them.
func archive(t *testing.T, file string) map[string][]byte {
	t.Helper()
	f, err := os.Open(file)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	files := map[string][]byte{}
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return files
		} else if err != nil {
			t.Fatalf("read %s: %v", file, err)
		}
		if h.Uid != 0 || h.Gid != 0 || h.Uname != "" || h.Mode&0o022 != 0 {
			t.Errorf("%s in %s belongs to %d:%d %s, mode %o", h.Name, file, h.Uid, h.Gid, h.Uname, h.Mode)
		}
		if h.Typeflag == tar.TypeReg {
			if files[h.Name], err = io.ReadAll(r); err != nil {
				t.Fatalf("read %s: %v", file, err)
			}
		}
	}
}

// sbom returns the modules in the SBOM of the release, each as PATH@VERSION.
func sbom(t *testing.T) map[string]bool {
	t.Helper()
	file := artifact(t, "isthmus_*_sbom.cdx.json")
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var s struct {
		Components []struct{ Name, Version string }
	}
	if err := json.Unmarshal(b, &s); err != nil {
		t.Fatal(err)
	}
	modules := map[string]bool{}
	for _, c := range s.Components {
		modules[c.Name+"@"+c.Version] = true
	}
	return modules
}
