//go:build kernel

package sandbox

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"syscall"
	"testing"
)

// TestOpenThroughEngine opens a sandbox that exists only in the mount namespace of another process, behind an absolute
// symbolic link such as /var/run.
func TestOpenThroughEngine(t *testing.T) {
	const script = `
		mount -t tmpfs tmpfs "$0"
		cd "$0"
		mkdir -p run/netns
		ln -s "$0/run" link
		touch run/netns/mounted run/netns/unmounted
		mount --bind /proc/self/ns/net run/netns/mounted
		printf dockerd >/proc/self/comm
		echo ready
		read -r line`

	dir := t.TempDir()
	engine := exec.CommandContext(t.Context(), "sh", "-ec", script, dir, "--exec-root", dir+"/link")
	engine.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWNET}
	engine.Stderr = os.Stderr

	_, inErr := engine.StdinPipe()
	out, outErr := engine.StdoutPipe()
	if err := errors.Join(inErr, outErr, engine.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = engine.Wait() })

	if _, err := bufio.NewReader(out).ReadString('\n'); err != nil {
		t.Fatal(err)
	}

	sandboxes := dir + "/link/netns/"
	if _, err := Open(sandboxes+"mounted", dir); err != ErrNone {
		t.Fatalf("without the engine: got %v, want %v", err, ErrNone)
	}

	host := fakeHost(t)
	process := fmt.Sprint("/proc/", engine.Process.Pid)
	if err := errors.Join(os.Mkdir(host+"/proc", 0o755), os.Symlink(process, host+process)); err != nil {
		t.Fatal(err)
	}

	for name, want := range map[string]error{"mounted": nil, "unmounted": ErrUnmounted, "missing": ErrNone} {
		ns, err := Open(sandboxes+name, dir)
		if err != want {
			t.Errorf("%s: got %v, want %v", name, err, want)
		}

		ns.Close()
	}

	if got, err := List(dir); err != nil || !slices.Equal(got, []string{sandboxes + "mounted", sandboxes + "unmounted"}) {
		t.Errorf("List returned %v, %v", got, err)
	}
}
