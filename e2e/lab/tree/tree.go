// Package tree builds the root file systems of lab hosts and virtual machines from Debian packages. It caches them,
// because they take minutes to build and are read-only afterwards.
package tree

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

// cacheDir returns the cache directory.
func cacheDir() string {
	if dir := os.Getenv("ISTHMUS_LAB_CACHE"); dir != "" {
		return dir
	}
	return "/var/cache/isthmus-lab"
}

// Cached returns a directory in the cache, and calls fill to create it if it is missing. Only one process fills each
// directory. If fill fails, its partial result is removed.
func Cached(name string, fill func(dir string) error) (string, error) {
	dir := filepath.Join(cacheDir(), name)
	if _, err := os.Stat(dir); err == nil {
		return dir, nil // no need to wait for the lock
	}
	if err := os.MkdirAll(cacheDir(), 0o755); err != nil {
		return "", fmt.Errorf("create tree %s: %w", name, err)
	}
	f, err := os.OpenFile(dir+".lock", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return "", fmt.Errorf("create tree %s: %w", name, err)
	}
	defer f.Close()
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		return "", fmt.Errorf("create tree %s: lock cache: %w", name, err)
	}
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}
	half := dir + ".new"
	if err := os.RemoveAll(half); err != nil {
		return "", err
	}
	if err := fill(half); err != nil {
		return "", errors.Join(fmt.Errorf("create tree %s: %w", dir, err), os.RemoveAll(half))
	}
	return dir, os.Rename(half, dir)
}

// fillScript installs a Debian release and additional packages.
const fillScript = `
	dir=$1 release=$2 mirror=$3
	shift 3
	debootstrap --variant=minbase "$release" "$dir" "$mirror"
	mount -t proc proc "$dir/proc"` + installScript

// installScript installs the packages in its arguments in $dir, without starting their services. It accepts expired
// package lists, because a mirror may be older than their validity of one week.
const installScript = `
	printf '#!/bin/sh\nexit 101\n' >"$dir/usr/sbin/policy-rc.d"
	chmod 755 "$dir/usr/sbin/policy-rc.d"
	chroot "$dir" apt-get -q -o Acquire::Check-Valid-Until=false update
	chroot "$dir" apt-get -qy --no-install-recommends -o Dpkg::Options::=--force-unsafe-io install "$@"
	rm "$dir/usr/sbin/policy-rc.d"`

// Debian installs the base system of a release and the named packages in dir.
func Debian(ctx context.Context, release string, packages []string, dir string) error {
	mirror, err := aptMirror(ctx)
	if err != nil {
		return err
	}
	// The script installs the packages with apt, because debootstrap does not resolve the pre-dependencies of included
	// packages.
	if err := runInstaller(ctx, fillScript, append([]string{dir, release, mirror}, packages...)); err != nil {
		return fmt.Errorf("install Debian %s: %w", release, err)
	}
	for _, downloads := range []string{"var/cache/apt", "var/lib/apt/lists"} {
		if err := os.RemoveAll(filepath.Join(dir, downloads)); err != nil {
			return err
		}
	}
	return nil
}

// Extract unpacks packages and their dependencies into dir. It runs none of their programs, so it works for any
// architecture, but nothing is configured.
func Extract(ctx context.Context, release, architecture string, packages []string, dir string) error {
	mirror, err := aptMirror(ctx)
	if err != nil {
		return err
	}

	args := []string{"--variant=extract", "--architectures=" + architecture, "--include=" + strings.Join(packages, ","),
		"--aptopt=Acquire::Check-Valid-Until false", release, dir}
	if mirror != "" {
		args = append(args, mirror)
	}

	if out, err := exec.CommandContext(ctx, "mmdebstrap", args...).CombinedOutput(); err != nil {
		return fmt.Errorf("unpack Debian %s for %s: %w: %s", release, architecture, err, tail(string(out), 5))
	}

	return nil
}

// aptMirror returns the Debian mirror that this machine uses. On another distribution, such as Ubuntu, it returns "",
// which selects the default of debootstrap.
func aptMirror(ctx context.Context) (string, error) {
	out, err := exec.CommandContext(ctx, "apt-get", "indextargets", "--format", "$(REPO_URI) $(RELEASE)", "Created-By: Packages", "Origin: Debian").Output()
	if err != nil {
		return "", fmt.Errorf("find Debian mirror: %w", err)
	}
	for line := range strings.Lines(string(out)) {
		// Skip suites such as bookworm-updates, and the suites of other archives.
		if uri, release, ok := strings.Cut(strings.TrimSpace(line), " "); ok && !strings.ContainsAny(release, "-/") {
			return uri, nil
		}
	}
	return "", nil
}

// tail returns the last n lines of a text.
func tail(text string, n int) string {
	lines := strings.Split(strings.TrimRight(text, "\n"), "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}

// buildFlags replaces the caller's flags for programs of other projects. It omits debug information, as scripts/goenv does.
const buildFlags = "GOFLAGS=-trimpath -gcflags=all=-dwarf=false"

// The newest engine is not in Debian yet. It is built from the Go module and runs on top of Debian sid.
const (
	MobyEngine  = "moby"
	mobyBelow   = "sid"
	mobyModule  = "github.com/moby/moby/v2"
	mobyVersion = "v2.0.0-beta.28" // Docker Engine 29.9.1
)

// mobyGoMod defines the module in which the engine is built. Not every module proxy serves the versions of three
// dependencies that the engine requires, so the nearest available versions replace them. Review them whenever
// mobyVersion changes.
const mobyGoMod = `module engine

go 1.27

require (
	` + mobyModule + ` ` + mobyVersion + `
	github.com/grpc-ecosystem/go-grpc-middleware/providers/prometheus v1.1.1 // for the replacement of swarmkit
)

replace (
	github.com/moby/extensions => github.com/moby/extensions v0.0.0-20261020100352-d2819d88bcbe
	github.com/moby/profiles/apparmor => github.com/moby/profiles/apparmor v0.2.2-0.20260828104831-61eaf32614c7
	github.com/moby/swarmkit/v2 => github.com/moby/swarmkit/v2 v2.1.3
)
`

// HostPackages returns the packages that a host needs in addition to the base system of a Debian release.
func HostPackages(release string) []string {
	list := []string{"docker.io", "docker-compose", "iptables", "nftables", "iproute2", "procps", "kmod", "ca-certificates", "curl"}
	if release != "bullseye" && release != "bookworm" { // These include the CLI in docker.io.
		list = append(list, "docker-cli")
	}
	return list
}

// Engine returns the overlayfs lower directories, separated by colons, for a host with the given engine. The engine is
// a Debian release, moby for the newest engine and Compose, or "" for the engine installed on this machine. Directories that are
// not cached take minutes to build, which is reported through progress.
func Engine(ctx context.Context, engine string, progress func(string)) (string, error) {
	if engine == "" {
		return "/", nil
	}
	release := engine
	if engine == MobyEngine {
		release = mobyBelow
	}
	tree, err := Cached(release, func(dir string) error {
		progress("fetching the engine of Debian " + release)
		return Debian(ctx, release, HostPackages(release), dir)
	})
	if err != nil {
		return "", err
	}
	if engine != MobyEngine {
		return tree, checkEngine(release, tree)
	}
	built, err := Cached(MobyEngine+"-"+mobyVersion, func(dir string) error {
		progress("building dockerd " + mobyVersion)
		return mobyTree(ctx, dir)
	})
	if err != nil {
		return "", err
	}

	compose, err := composeTree(ctx, progress)

	return built + ":" + compose + ":" + tree, err
}

func mobyTree(ctx context.Context, dir string) error {
	module, err := os.MkdirTemp("", "isthmus-engine")
	if err != nil {
		return err
	}
	defer os.RemoveAll(module)

	if err := os.WriteFile(filepath.Join(module, "go.mod"), []byte(mobyGoMod), 0o644); err != nil {
		return err
	}

	cmd := exec.CommandContext(ctx, "go", "install", "-mod=mod", "-ldflags", "-w", mobyModule+"/cmd/dockerd", mobyModule+"/cmd/docker-proxy")
	cmd.Dir, cmd.Env = module, append(os.Environ(), "GOBIN="+filepath.Join(dir, "usr/sbin"), buildFlags, "CGO_ENABLED=1")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("go install: %w: %s", err, tail(string(out), 5))
	}
	return nil
}

// Systemd returns a directory with a Debian release that boots with systemd and runs the engine as a service. Each list
// of additional packages has its own directory.
func Systemd(ctx context.Context, release string, packages []string, progress func(string)) (string, error) {
	name := strings.Join(append([]string{release, "systemd"}, packages...), "-")

	return Cached(name, func(dir string) error {
		progress("fetching Debian " + release + " with systemd")
		return Debian(ctx, release, slices.Concat(HostPackages(release), []string{"systemd-sysv", "dbus"}, packages), dir)
	})
}

// The newest Compose is not in Debian yet.
const (
	composeModule  = "github.com/docker/compose/v5"
	ComposeVersion = "v5.8.1"
	composePlugin  = "usr/libexec/docker/cli-plugins/docker-compose" // Debian's path, to which /usr/bin/docker-compose links
)

// Compose returns the path of the newest Compose. If it is not cached, building it takes minutes.
func Compose(ctx context.Context, progress func(string)) (string, error) {
	dir, err := composeTree(ctx, progress)

	return filepath.Join(dir, composePlugin), err
}

// composeTree returns a layer that replaces Debian's Compose with the newest version.
func composeTree(ctx context.Context, progress func(string)) (string, error) {
	return Cached("compose-"+ComposeVersion, func(dir string) error {
		progress("building Compose " + ComposeVersion)
		// go install rejects modules with exclude directives, so build in the download directory instead.
		download := exec.CommandContext(ctx, "go", "mod", "download", "-json", composeModule+"@"+ComposeVersion)
		download.Dir = os.TempDir()
		out, err := download.Output()
		var module struct{ Dir string }
		if err == nil {
			err = json.Unmarshal(out, &module)
		}
		if err != nil {
			return fmt.Errorf("go mod download: %w: %s", err, out)
		}
		build := exec.CommandContext(ctx, "go", "build", "-ldflags", "-s -w -X "+composeModule+"/internal.Version="+ComposeVersion,
			"-o", filepath.Join(dir, composePlugin), "./cmd")
		build.Dir, build.Env = module.Dir, append(os.Environ(), buildFlags, "CGO_ENABLED=0")
		if out, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("go build: %w: %s", err, tail(string(out), 5))
		}
		return nil
	})
}
