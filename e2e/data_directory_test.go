//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// harden applies the mount options and the umask of the CIS benchmarks. Docker inherits the umask.
const harden = `systemctl stop docker
	for dir in /var /var/tmp; do mount --rbind $dir $dir; done
	for dir in /var /var/lib/docker; do mount -o remount,bind,nosuid,nodev $dir; done
	for dir in /tmp /var/tmp /dev/shm /run; do mount -o remount,bind,noexec,nosuid,nodev $dir; done
	mkdir -p /etc/systemd/system/docker.service.d
	printf '[Service]\nUMask=%s\n' $mask >/etc/systemd/system/docker.service.d/umask.conf
	systemctl daemon-reload
	systemctl start docker`

// TestHardenedInstallation installs the plugin from a registry on hosts that are hardened as the CIS benchmarks describe.
func TestHardenedInstallation(t *testing.T) {
	t.Parallel()

	s := &site{Lab: lab.New(t, lab.Config{Hosts: 2, Systemd: true})}
	first, second := s.Host(1), s.Host(2)
	ref := lab.Must(t)(s.StorePluginAs(pluginDir(t), "isthmus"))

	sh(t, first, "mask=077; "+harden)
	sh(t, second, "mask=027; "+harden)

	install := strings.ReplaceAll(block(t, "../docs/install.md", "docker plugin install --alias"), "REGISTRY/isthmus", ref)
	runScript(t, first, "set -e; umask 077; "+install, "y\n", true)
	s.awaitMembers(t, 1, first)

	invitation := sh(t, first, "umask 077; isthmus invite")

	// The second host also has noexec on Docker's data directory, and follows the manual.
	sh(t, second, "mount -o remount,bind,noexec,nosuid,nodev /var/lib/docker")
	runScript(t, second, "umask 027; sh", invitation, false, "/var/lib/docker/plugins is mounted noexec")
	sh(t, second, "umask 027\n"+strings.ReplaceAll("\n"+block(t, "../docs/hardening.md", "ExecStartPre"), "\n    ", "\n"))

	runScript(t, second, "umask 027; sh", invitation, true)
	s.awaitMembers(t, 2)

	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/24"})
	boxes := s.oneOnEach(t, "app")
	awaitPrints(t, second, "docker exec "+boxes[1].name+" box tcp "+boxes[0].name, "status=0")

	for _, h := range s.Hosts() {
		awaitPrints(t, h, "isthmus doctor && docker isthmus status", "No problems found.", "All is well.")
	}

	sh(t, second, "systemctl restart docker")
	s.awaitMembers(t, 2)
}

// dataDirectoryLab is a host whose administrator changes Docker's data directory.
type dataDirectoryLab struct {
	engineStartLab
}

// TestDataDirectory checks that the isthmus command works or explains its failure when Docker's data directory moves or is
// mounted noexec, and that the remedies work.
func TestDataDirectory(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 1, Systemd: true})
	d := &dataDirectoryLab{engineStartLab{h: s.Host(1)}}

	d.h.ExpectEnginePanic()
	sh(t, d.h, "cp /run/docker/isthmus /root/isthmus") // as a program outside the data directory

	runParts(t, []part{
		{"in-container", d.inContainer},
		{"noexec-while-running", d.noexecWhileRunning},
		{"noexec-at-boot", d.noexecAtBoot},
		{"remedy-at-boot", d.remedyAtBoot},
		{"moved", d.moved},
		{"uninstall", d.uninstall},
	})
}

// inContainer runs the command where the data directory is not visible, as a monitoring agent does.
func (d *dataDirectoryLab) inContainer(t *testing.T) {
	const run = "docker run --rm -v /usr/local/bin/isthmus:/usr/local/bin/isthmus:ro "

	runScript(t, d.h, run+"-v /run/docker/plugins:/run/docker/plugins "+lab.Image+" /usr/local/bin/isthmus members", "", true, "host1")
	runScript(t, d.h, run+"--user 1000 "+lab.Image+" /usr/local/bin/isthmus version", "", true)
}

// noexecUnit mounts the data directory noexec at each boot. The lab mounts that directory itself, so /etc/fstab cannot.
const noexecUnit = `[Unit]
Before=docker.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mount -o remount,bind,noexec /var/lib/docker
[Install]
WantedBy=multi-user.target
`

const removeRemedy = "rm /etc/systemd/system/docker.service.d/plugins-exec.conf"

// noexecWhileRunning adds the option under a running plugin. The remedy must outlast each way of restarting Docker.
func (d *dataDirectoryLab) noexecWhileRunning(t *testing.T) {
	lab.Must(t)("", d.h.WriteFile("/etc/systemd/system/noexec.service", noexecUnit, 0o644))
	sh(t, d.h, "systemctl enable --now noexec")

	for _, report := range []string{"status", "doctor"} {
		awaitPrints(t, d.h, "/root/isthmus "+report, string(problem.PluginNoexecAtRisk), "/var/lib/docker/plugins is mounted noexec")
	}

	message := runScript(t, d.h, "isthmus status", "", false, "/var/lib/docker/plugins is mounted noexec")
	if err := runRemedy(t.Context(), message, "mkdir -p", d.h); err != nil {
		t.Fatal(err)
	}
	d.awaitHealthy(t)

	d.restart(t, "isthmus version")
	d.awaitHealthy(t)

	sh(t, d.h, "systemctl reset-failed docker; systemctl restart docker")
	d.awaitHealthy(t)
}

func (d *dataDirectoryLab) noexecAtBoot(t *testing.T) {
	sh(t, d.h, removeRemedy)
	if err := d.h.Reboot(t.Context()); err == nil {
		t.Fatal("Docker started although its data directory is mounted noexec")
	}

	runScript(t, d.h, "isthmus doctor", "", false, "/var/lib/docker/plugins is mounted noexec", "mount -o")

	message := runScript(t, d.h, "/root/isthmus doctor", "", false, "["+string(problem.PluginNoexec)+"]")
	if strings.Contains(message, string(problem.EngineOff)) {
		t.Error("doctor advises starting Docker, which cannot start")
	}

	if err := runRemedy(t.Context(), message, "mkdir -p", d.h); err != nil {
		t.Fatal(err)
	}
	d.awaitHealthy(t)
}

// remedyAtBoot checks that the remedy is permanent, and that it applies only to the plugins.
func (d *dataDirectoryLab) remedyAtBoot(t *testing.T) {
	lab.Must(t)("", d.h.Reboot(t.Context()))
	d.awaitHealthy(t)

	runScript(t, d.h, "cp /bin/true /var/lib/docker/volumes/ && /var/lib/docker/volumes/true", "", false, "Permission denied")
}

func (d *dataDirectoryLab) moved(t *testing.T) {
	sh(t, d.h, removeRemedy+"; systemctl disable noexec")
	lab.Must(t)("", d.h.Reboot(t.Context()))

	// The storage driver does not work on the lab's root file system, so the new directory is inside the previous one.
	sh(t, d.h, `systemctl stop docker.socket docker
		cd /var/lib/docker
		mkdir .moved
		mv * .moved
		mv .moved moved
		sed -i '0,/{/s||{"data-root": "/var/lib/docker/moved", |' /etc/docker/daemon.json`)
	runScript(t, d.h, "isthmus doctor", "", false, string(problem.EngineOff))

	sh(t, d.h, "systemctl start docker")
	d.awaitHealthy(t)

	sh(t, d.h, "isthmus install; docker isthmus status")
}

// uninstall follows the manual to remove the plugin while the data directory stays noexec.
func (d *dataDirectoryLab) uninstall(t *testing.T) {
	sh(t, d.h, `systemctl stop docker
		mount -o remount,bind,noexec /var/lib/docker
		systemctl reset-failed docker
		! systemctl start docker`)

	sh(t, d.h, strings.ReplaceAll(block(t, "../docs/hardening.md", "isthmus uninstall --yes"), "/var/lib/docker", "/var/lib/docker/moved"))
	gone(t, d.h, "/usr/local/bin/isthmus", "/usr/local/lib/isthmus")

	d.restart(t, "true")
}
