//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// interruptScript runs a command in the background, waits for a trigger, and then runs an action. In the action, $! is the
// command and $plugin is the plugin. In the trigger, `printed TEXT` waits for output of the command, and `removed N`
// waits until Docker has removed N networks.
const interruptScript = `
	plugin=$(pidof isthmus) start=$(date +%%s.%%N)
	printed() { until grep -q "$1" /tmp/out; do kill -0 $!; done; }
	removed() { sh -c "docker events --since $start --until -60s -f type=network -f event=destroy 2>&1 &" | head -n "$1"; }
	: >/tmp/out
	env --default-signal=INT %s >/tmp/out 2>&1 &
	%s
	%s
	wait $! || true
	cat /tmp/out`

// TestInterruptions interrupts the commands that add and remove a host, with real signals and a real engine. The shared
// networks have no containers, so nothing else would keep them from being removed on the other host.
func TestInterruptions(t *testing.T) {
	t.Parallel()
	s, before := firstHost(t, lab.Config{Hosts: 2})
	other := s.Host(1)
	h := s.Host(2)

	const networks = 20
	const listNetworks = "docker network ls -q -f driver=" + driverName + " | sort"

	for i := 1; i < networks; i++ {
		s.createNetwork(t, fmt.Sprint("idle", i), []string{"--subnet", fmt.Sprintf("10.40.%d.0/24", i), "-o", "everywhere=on"}, other)
	}

	ids := sh(t, other, listNetworks)

	join := func(t *testing.T) {
		inviteHost(t, other, h, true)

		eventually(t, 2*time.Minute, func() error {
			if got := len(strings.Fields(sh(t, h, listNetworks))); got != networks {
				return fmt.Errorf("%s has %d of %d networks", h.Name, got, networks)
			}
			return nil
		})
	}

	uninstall := func(t *testing.T) {
		runScript(t, h, "! command -v isthmus || isthmus uninstall --yes --delete-key", "", true)
		wantState(t, h, before[h])

		if now := sh(t, other, listNetworks); now != ids {
			t.Errorf("the other host had the networks\n%s\nand has\n%s", ids, now)
		}
		if backup, err := backupOf(t, other); err != nil || len(backup.State.Hosts) != 1 || len(backup.State.Shared()) != networks {
			t.Errorf("the cluster has %d hosts and %d shared networks: %v", len(backup.State.Hosts), len(backup.State.Shared()), err)
		}
	}

	var parts []part

	for _, c := range []struct{ name, command, trigger, action string }{
		{"leave-canceled", "isthmus leave", "removed 3", "kill -INT $!"},
		{"leave-killed", "isthmus leave", "removed 3", "kill -KILL $plugin"},
		{"uninstall-canceled", "isthmus uninstall --yes --delete-key", "removed 5", "kill -INT $!"},
		{"uninstall-plugin-killed", "isthmus uninstall --yes --delete-key", "removed 5", "kill -KILL $plugin"},
		{"uninstall-both-killed", "isthmus uninstall --yes --delete-key", "removed 19", "kill -KILL $! $plugin"},
		{"uninstall-killed-after-leaving", "isthmus uninstall --yes --delete-key", "printed Stopping", "kill -KILL $!"},
		{"uninstall-rejoined", "isthmus uninstall --yes --delete-key", "removed 15",
			"kill -STOP $!; isthmus leave; kill -KILL $plugin; until isthmus networks | grep -q idle; do sleep 0.2; done; kill -CONT $!"},
	} {
		parts = append(parts, part{c.name, func(t *testing.T) {
			join(t)
			t.Log(sh(t, h, fmt.Sprintf(interruptScript, c.command, c.trigger, c.action)))
			uninstall(t)
		}})
	}

	// Each script leaves the host as an invitation does if it ends after one of its steps.
	saveKey := fmt.Sprintf("(umask 077; echo '%s' >/etc/isthmus.key); ", clusterKey)
	install := saveKey + "docker plugin install --grant-all-permissions --alias isthmus "
	configured := fmt.Sprintf("%s KEY_FILE=/etc/isthmus.key JOIN=%s", s.ref, other.IP())

	for _, c := range []struct{ name, script string }{
		{"invite-empty-key", "(umask 077; : >/etc/isthmus.key)"},
		{"invite-pulled", install + "--disable " + s.ref},
		{"invite-plugin-killed", install + configured + "; kill -KILL $(pidof isthmus)"},
		{"invite-joined", install + configured + "; until /run/docker/isthmus networks | grep -q idle; do sleep 0.2; done"},
	} {
		parts = append(parts, part{c.name, func(t *testing.T) {
			sh(t, h, c.script)
			join(t)
			sh(t, h, "command -v isthmus")
			uninstall(t)
		}})
	}

	runParts(t, parts)
}

// TestWrongPaths gives the commands that delete or stop something the files and sockets of other programs.
func TestWrongPaths(t *testing.T) {
	t.Parallel()
	s, before := firstHost(t, lab.Config{Hosts: 1})
	h := s.Host(1)
	sh(t, h, "mkdir /srv/data; echo precious >/srv/data/key; docker network create unrelated; install /run/docker/isthmus /var/tmp/isthmus")

	refused := func(t *testing.T, commands map[string]string) {
		const describe = describeHost + "; cat /srv/data/key; ip -br link | grep ^is-; pidof dockerd"
		was := sh(t, h, describe)

		for command, cause := range commands {
			runScript(t, h, command, "", false, cause)
		}

		if now := sh(t, h, describe); now != was {
			t.Errorf("a refusal changed the host:\n%s", lab.Difference(strings.Split(was, "\n"), strings.Split(now, "\n")))
		}
	}

	runParts(t, []part{
		{"running", func(t *testing.T) {
			refused(t, map[string]string{
				"isthmus uninstall --yes --force --socket /var/run/docker.sock":                  "dockerd (process",
				"isthmus uninstall --yes --force --socket /run/docker/plugins/isthmus-dhcp.sock": "is not the socket of the plugin",
				"isthmus uninstall --yes --force --socket /run/bridge.sock":                      "nothing is listening",
				"isthmus uninstall --yes --force --state /srv/data":                              "not a state directory",
				"isthmus reset --force --socket /var/run/docker.sock":                            "is not isthmus",
				"isthmus backup /srv/data/key":                                                   "not a backup",
				"isthmus serve --socket /srv/data/key":                                           "not a socket",
				"setpriv --reuid 65534 --regid 65534 --clear-groups /var/tmp/isthmus status":     "sudo",
			})
		}},
		{"disabled", func(t *testing.T) {
			docker(t, h, "plugin", "disable", "-f", driverName)

			refused(t, map[string]string{
				"isthmus reset --state /srv/data":    "not a state directory",
				"isthmus reset --state /srv/missing": "does not exist",
			})
		}},
		{"own-socket", func(t *testing.T) {
			sh(t, h, `isthmus uninstall --yes; mv /etc/isthmus.key /srv/secret; /var/tmp/isthmus install
				setsid isthmus serve --socket /run/docker/plugins/mesh.sock --state /srv/state --key-file /srv/secret >/var/tmp/log 2>&1 &`)

			eventually(t, time.Minute, func() error {
				_, err := h.Docker(t.Context(), "network", "create", "-d", "mesh", "--ipam-driver", "mesh", "app")
				return err
			})

			refused(t, map[string]string{
				"isthmus reset --state /srv/state":                   "a running process is using the state",
				"isthmus uninstall --yes --force --state /srv/state": "a running process is using the state",
			})

			// The second run can no longer ask the process for its paths.
			const command = "isthmus uninstall --yes --delete-key --socket /var/run/docker/plugins/mesh.sock"
			t.Log(sh(t, h, fmt.Sprintf(interruptScript, command, "printed Stopping; while [ -e /proc/$plugin/exe ]; do :; done", "kill -KILL $!")))
			runScript(t, h, command, "", true, "delete the state in /srv/state", "delete the key file /srv/secret")

			sh(t, h, "rm -r /srv/data; docker network rm unrelated")
			gone(t, h, "/run/isthmus-uninstall.json")
			wantState(t, h, before[h])
		}},
	})
}
