//go:build e2e

package lab_test

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// describeProcess prints the properties of a process that ExecIn and docker exec must agree on.
const describeProcess = `
	id -u; pwd; ls /; hostname; env | sort
	grep -E '^Cap(Prm|Eff|Bnd)' /proc/self/status
	for kind in mnt net pid uts ipc user; do readlink /proc/self/ns/$kind; done`

// TestContainerCommands checks ExecIn, Remove and the tuning on several kinds of hosts.
func TestContainerCommands(t *testing.T) {
	for name, config := range map[string]lab.Config{
		"hardened": {Hosts: 1, Hardened: true},
		"ramdisk":  {Hosts: 1, Platform: lab.RAMDisk},
		"remapped": {Hosts: 1, Remapped: 1},
		"systemd":  {Hosts: 1, Systemd: true},
	} {
		t.Run(name, func(t *testing.T) {
			h := lab.New(t, config).Host(1)

			t.Run("like-docker-exec", func(t *testing.T) { testLikeDockerExec(t, h) })
			t.Run("lifetime", func(t *testing.T) { testCommandLifetime(t, h) })
			t.Run("tuning", func(t *testing.T) { testTuning(t, h) })
		})
	}
}

// runIdle starts a container that does nothing, and removes it when the test ends.
func runIdle(t *testing.T, h *lab.Host, name, options string) {
	t.Helper()
	lab.Must(t)(h.Docker(t.Context(), strings.Fields("run -d --name "+name+" "+options+" "+lab.Image+" sleep 1000")...))

	t.Cleanup(func() {
		if err := h.Remove(context.Background(), name); err != nil {
			t.Error(err)
		}
	})
}

func testLikeDockerExec(t *testing.T, h *lab.Host) {
	ctx, must := t.Context(), lab.Must(t)

	for name, options := range map[string]string{
		"default":      "",
		"capabilities": "--cap-add NET_ADMIN --cap-drop NET_RAW --env COLOR=red --env HOME=/tmp",
		"user":         "--user 1000 --workdir /tmp",
	} {
		runIdle(t, h, name, options)

		want := must(h.Docker(ctx, "exec", name, "sh", "-ec", describeProcess))
		if got := must(h.ExecIn(ctx, name, "sh", "-ec", describeProcess)); got != want {
			t.Errorf("in the container %s, ExecIn prints\n%s\nbut docker exec prints\n%s", name, got, want)
		}
	}

	_, err := h.ExecIn(ctx, "default", "sh", "-c", "echo reason >&2; exit 3")
	if err == nil || !strings.Contains(err.Error(), "exit status 3: reason") {
		t.Errorf("a command that failed returned %v", err)
	}
}

func testCommandLifetime(t *testing.T, h *lab.Host) {
	ctx, must := t.Context(), lab.Must(t)
	runIdle(t, h, "short", "")

	ended := make(chan error, 1)
	go func() {
		_, err := h.ExecIn(ctx, "short", "sh", "-c", "touch /started; sleep 1000")
		ended <- err
	}()

	within(t, time.Minute, "start the command", func() bool {
		_, err := h.ExecIn(ctx, "short", "test", "-e", "/started")
		return err == nil
	})

	must(h.Docker(ctx, "restart", "-t", "0", "short"))

	select {
	case err := <-ended:
		if err == nil {
			t.Error("a command that was killed with its container succeeded")
		}
	case <-time.After(time.Minute):
		t.Error("a command outlived its container")
	}

	must(h.ExecIn(ctx, "short", "true")) // The container has a new PID.

	for _, c := range []struct{ change, want string }{{"pause", "is paused"}, {"kill", "is not running"}} {
		must(h.Docker(ctx, c.change, "short"))

		if _, err := h.ExecIn(ctx, "short", "true"); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("after docker %s, a command returned %v", c.change, err)
		}
	}

	must("", h.Remove(ctx, "short"))

	if _, err := h.Inspect(ctx, "short"); !errors.Is(err, lab.ErrNotFound) {
		t.Errorf("inspecting a removed container returned %v", err)
	}
}

func testTuning(t *testing.T, h *lab.Host) {
	runIdle(t, h, "idle", "")

	isTuned := os.Getenv("ISTHMUS_LAB_UNTUNED") == ""

	for program, want := range map[string]bool{"dockerd": isTuned, "containerd": isTuned, "sleep": false, "sh": false} {
		env := lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "pid=$(pidof -s "+program+"); cat /proc/$pid/environ; true"))

		for _, variable := range []string{"GOGC=", "GOMAXPROCS="} {
			if got := strings.Contains(env, variable); got != want {
				t.Errorf("%s has %s in its environment: %t, want %t", program, variable, got, want)
			}
		}
	}
}
