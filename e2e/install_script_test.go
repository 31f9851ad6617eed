//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// serverPackages enable a service when they are installed. Between them they have systemd units, an alias and init scripts.
const serverPackages = "docker-registry bird2 frr firewalld"

// makeRepository rebuilds the server packages from their installed files, with Debian's maintainer scripts, and makes them
// the only source for apt. A lab host cannot reach a mirror.
const makeRepository = `
	mkdir /var/tmp/packages
	cd /var/tmp/packages
	dpkg-repack --deb-option=-Znone --tag=none ` + serverPackages + `
	for deb in *.deb; do
		dpkg-deb -f "$deb"
		printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' "$deb" "$(stat -c %s "$deb")" "$(sha256sum <"$deb" | cut -d' ' -f1)"
	done >Packages
	rm -rf /etc/apt/sources.list.d/* /var/lib/apt/lists/*
	echo 'deb [trusted=yes] file:/var/tmp/packages ./' >/etc/apt/sources.list`

// listServices prints what starts at boot, the policy for starting services, and the running servers.
const listServices = `
	systemctl --root=/ list-unit-files --no-legend --state=enabled,alias | cut -d' ' -f1
	find /etc/rc?.d -name 'S[0-9][0-9]*' | sort
	cat /usr/sbin/policy-rc.d* 2>/dev/null || echo no policy
	pgrep -l 'docker-registry|bird|watchfrr|zebra|firewalld' || true`

// TestInstallScript runs scripts/install with real apt and real packages on the disposable disk of a lab host.
func TestInstallScript(t *testing.T) {
	t.Parallel()
	h := lab.New(t, lab.Config{Hosts: 1}).Host(1)
	if err := h.CopyDir("../scripts", "/var/tmp/scripts"); err != nil {
		t.Fatal(err)
	}
	// The host has no init system, so invoke-rc.d starts services only if it is told a runlevel.
	try := func(t *testing.T, script string) (string, error) {
		out, err := h.Command(t.Context(), "sh", "-ec", "export RUNLEVEL=2 DEBIAN_FRONTEND=noninteractive; cd /var/tmp\n"+script).CombinedOutput()
		return string(out), err
	}
	sh := func(t *testing.T, script string) string {
		t.Helper()
		out, err := try(t, script)
		if err != nil {
			t.Fatalf("%s: %v:\n%s", script, err, out)
		}
		return out
	}
	wantText := func(t *testing.T, out string, texts ...string) {
		t.Helper()
		for _, text := range texts {
			if !strings.Contains(out, text) {
				t.Errorf("the output lacks %q:\n%s", text, out)
			}
		}
	}
	keepsServices := func(t *testing.T, install func()) {
		t.Helper()
		before := sh(t, listServices)
		install()
		if after := sh(t, listServices); after != before {
			t.Errorf("services before:\n%s\nafter:\n%s", before, after)
		}
	}
	const (
		policy      = `install /dev/null /usr/sbin/policy-rc.d; printf >/usr/sbin/policy-rc.d '#!/bin/sh\nexit %d\n' `
		allowStarts = policy + "0\n"
		// The policy keeps dpkg from stopping docker-registry, which fails if the service is not running.
		purge = policy + "101; dpkg --purge " + serverPackages + "; rm /usr/sbin/policy-rc.d\n"
	)
	sh(t, makeRepository+"\n"+purge)

	runParts(t, []part{
		{"without-apt", func(t *testing.T) {
			out, err := try(t, `mv /usr/bin/apt-get .; trap 'mv apt-get /usr/bin' EXIT; scripts/install lab e2e`)
			if err == nil {
				t.Error("the script succeeded although programs are missing")
			}
			wantText(t, out, "no apt", "\n  docker-registry ", "\n  bird ", "/bgpd ", "\n  firewalld ")
		}},
		{"demo-only", func(t *testing.T) {
			keepsServices(t, func() { wantText(t, sh(t, "scripts/install lab"), "Installing: docker-registry\n") })
			sh(t, "command -v docker-registry; [ ! -e /usr/sbin/bird ]; [ ! -e /usr/sbin/firewalld ]")
			if out := sh(t, "scripts/install lab"); out != "" {
				t.Errorf("the second run printed:\n%s", out)
			}
		}},
		{"machine-allows-starts", func(t *testing.T) {
			sh(t, purge+allowStarts)
			keepsServices(t, func() { wantText(t, sh(t, "scripts/install lab e2e"), "Installing: "+serverPackages+"\n") })
			sh(t, "command -v docker-registry; command -v bird; command -v vtysh; command -v firewalld")
		}},
		{"apt-fails", func(t *testing.T) {
			sh(t, purge+`echo 'DPkg::Post-Invoke { "false"; };' >/etc/apt/apt.conf.d/99fail`)
			keepsServices(t, func() {
				if out, err := try(t, "scripts/install lab"); err == nil {
					t.Errorf("the script succeeded although apt failed:\n%s", out)
				}
			})
			sh(t, "command -v docker-registry; rm /etc/apt/apt.conf.d/99fail")
		}},
		// This control shows that the parts above would notice a service that is enabled or started.
		{"plain-apt", func(t *testing.T) {
			sh(t, purge+allowStarts+"apt-get install -y --no-install-recommends docker-registry firewalld")
			wantText(t, sh(t, listServices), "\ndocker-registry.service\n", "\nfirewalld.service\n", "/etc/rc2.d/S01docker-registry\n", " docker-registry\n")
		}},
	})
}
