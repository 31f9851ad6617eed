//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestEngines repeats the engine-dependent tests on engines 26.1, 28.5 and 29.
func TestEngines(t *testing.T) {
	for _, engine := range []string{"trixie", "sid", "moby"} {
		t.Run(engine, func(t *testing.T) {
			s := newSite(t, lab.Config{Hosts: 3, Engine: engine})
			r := &routes{site: s, boxes: map[string][]*box{}}
			var err error
			if r.machine, err = s.Station(t.Context(), "machine", netip.MustParsePrefix(outside+"/24"), netip.MustParsePrefix(outside6+"/64")); err != nil {
				t.Fatal(err)
			}
			before := snapshots(t, s)
			for _, attach := range []string{"macvlan", "bridge"} {
				t.Run("reach-"+attach, func(t *testing.T) { reachability(t, s, attach, "10.32.0.0/16", "fd32::/64") })
			}
			t.Run("ports", func(t *testing.T) { publishedPorts(t, s) })
			t.Run("pools", func(t *testing.T) { poolChoices(t, s) })
			t.Run("move", func(t *testing.T) { addressMoves(t, s) })
			t.Run("names", func(t *testing.T) { serviceDiscovery(t, s) })
			t.Run("everywhere", func(t *testing.T) {
				s.createNetwork(t, "app", everywhereArgs, s.Host(1))
				s.awaitEverywhere(t, "app")
				createOnTwoHosts(t, s)
				for _, name := range []string{"app", "twin"} {
					s.removeNetwork(t, name, s.Host(2))
					s.awaitNowhere(t, name)
				}
			})
			t.Run("kill-plugin", func(t *testing.T) { killPlugin(t, s) })
			t.Run("repair", func(t *testing.T) { repairs(t, s) })
			t.Run("routes", r.withEngineRules)
			t.Run("nothing-left", func(t *testing.T) { nothingLeft(t, s, before) })
			t.Run("restart-engine", func(t *testing.T) { restartEngine(t, s) })
			t.Run("removed-while-disabled", func(t *testing.T) { removedWhileDisabled(t, s) })
			if engine == "moby" {
				t.Run("routes-nftables", func(t *testing.T) {
					withNftables(t, s)
					r.withEngineRules(t)
				})
			}
		})
	}
}

// withEngineRules checks that the engine's own firewall rules do not block traffic that the hosts route.
func (r *routes) withEngineRules(t *testing.T) {
	r.networks(t)
	r.reach(t)
	r.externalTraffic(t)
	r.publish(t, r.Host(1), "gw", "gw2")
	r.remove(t)
}

// withNftables flushes all rules and switches the engines to the nftables firewall backend.
func withNftables(t *testing.T, s *site) {
	const config = "/etc/docker/daemon.json"
	each(t, s.Hosts(), func(h *lab.Host) error {
		if err := h.StopEngine(t.Context()); err != nil {
			return err
		}
		was, err := h.Exec(t.Context(), "sh", "-ec", "nft flush ruleset; cat "+config)
		if err != nil {
			return err
		}
		if err := h.WriteFile(config, strings.Replace(was, "{", `{"firewall-backend": "nftables", `, 1), 0o644); err != nil {
			return err
		}
		if err := h.StartEngine(t.Context()); err != nil {
			return err
		}
		out, err := h.Exec(t.Context(), "nft", "list", "tables")
		if err == nil && (!strings.Contains(out, "docker-bridges") || strings.Contains(out, "table ip filter")) {
			err = fmt.Errorf("the engine of %s does not use nftables: %s", h.Name, out)
		}
		return err
	})
}

// TestDockerfile builds the plugin's rootfs from the Dockerfile without network access, and compares it with the rootfs
// from scripts/plugin.
func TestDockerfile(t *testing.T) {
	l := lab.New(t, lab.Config{Hosts: 1})
	h, want := l.Host(1), filepath.Join(pluginDir(t), "rootfs")
	printed := lab.Must(t)(output(t.Context(), nil, filepath.Join(want, "isthmus"), "version"))
	version, ok := strings.CutPrefix(printed, "isthmus ")
	if !ok {
		t.Fatalf("isthmus version printed %q", printed)
	}
	importGo(t, h, toolchainOf(t, "../Dockerfile"))

	const source, built = "/var/tmp/isthmus", "/var/tmp/rootfs"
	if err := h.CopyDir("..", source); err != nil {
		t.Fatal(err)
	}
	build(t, h, "--network", "none", "--build-arg", "VERSION="+version, "--output", built, source)

	if d := cmp.Diff(files(t, want), files(t, h.Path(built))); d != "" {
		t.Errorf("the Dockerfile makes another rootfs (+) than scripts/plugin (-), if that ran on this source:\n%s", d)
	}
}

// toolchainOf returns the golang image that a Dockerfile builds from.
func toolchainOf(t *testing.T, path string) string {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	from := regexp.MustCompile(`(?m)^FROM (golang:\S+) AS build$`).FindSubmatch(b)
	if from == nil {
		t.Fatalf("%s begins with no image of golang", path)
	}
	return string(from[1])
}

// importGo builds an image with the given name from the local Go installation, so that nothing has to be pulled. Unlike
// the official image, it contains only Go and a shell, and reads modules from a directory.
func importGo(t *testing.T, h *lab.Host, name string) {
	t.Helper()
	ctx, must := t.Context(), lab.Must(t)
	const dir = "/var/tmp/golang"
	if err := os.MkdirAll(h.Path(dir), 0o755); err != nil {
		t.Fatal(err)
	}
	root := must(output(ctx, nil, "go", "env", "GOROOT"))
	// Debian's GOROOT contains symbolic links to other directories.
	must(output(ctx, nil, "cp", "-rL", root, h.Path(dir+"/go")))
	if err := h.CopyDir(modules(t), dir+"/modules"); err != nil {
		t.Fatal(err)
	}
	dockerfile := "FROM " + lab.Image + `
ENV GOPATH=/go GOTOOLCHAIN=local GOPROXY=file:///modules PATH=/usr/local/go/bin:/bin
COPY go /usr/local/go
COPY modules /modules
`
	if err := h.WriteFile(dir+"/Dockerfile", dockerfile, 0o644); err != nil {
		t.Fatal(err)
	}
	build(t, h, "--tag", name, dir)
}

// modules copies the dependencies from the local module cache into a directory with the layout of a module proxy, and
// returns that directory.
func modules(t *testing.T) string {
	t.Helper()
	ctx, must := t.Context(), lab.Must(t)
	must(output(ctx, nil, "go", "mod", "download")) // the cache may lack modules for other platforms
	cache := must(output(ctx, nil, "go", "env", "GOMODCACHE"))
	dir := t.TempDir()
	proxy := "file://" + filepath.Join(cache, "cache/download")
	must(output(ctx, []string{"GOMODCACHE=" + dir, "GOPROXY=" + proxy, "GOSUMDB=off"}, "go", "mod", "download", "-modcacherw"))
	return filepath.Join(dir, "cache/download")
}

// build runs docker build with BuildKit, which --output needs.
func build(t *testing.T, h *lab.Host, args ...string) {
	t.Helper()
	lab.Must(t)(h.Exec(t.Context(), append([]string{"env", "DOCKER_BUILDKIT=1", "docker", "build", "--progress", "plain"}, args...)...))
}

// output runs a command on the test machine in the current directory and returns its output. env is appended to the
// environment.
func output(ctx context.Context, env []string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = append(os.Environ(), env...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%v: %w: %s", args, err, stderr.String())
	}
	return strings.TrimSpace(string(out)), nil
}

// files returns the mode, owner and content hash of everything under a directory.
func files(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		name, err := filepath.Rel(dir, path)
		if err != nil || name == "." {
			return err
		}
		info, err := e.Info()
		if err != nil {
			return err
		}
		owner := info.Sys().(*syscall.Stat_t)
		all[name] = fmt.Sprintf("%s %d:%d", info.Mode(), owner.Uid, owner.Gid)
		if info.Mode().IsRegular() {
			content, err := os.ReadFile(path)
			if err != nil {
				return err
			}
			all[name] += fmt.Sprintf(" %d bytes, SHA-256 %x", len(content), sha256.Sum256(content))
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if len(all) == 0 {
		t.Fatalf("%s is empty", dir)
	}
	return all
}
