package boot

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == stageHost {
		fmt.Print(staysOnMainThread())
		return
	}

	m.Run()
}

// staysOnMainThread lets another goroutine occupy the caller's thread if the scheduler allows it, and reports whether
// the caller runs on the main thread afterwards.
func staysOnMainThread() bool {
	runtime.GOMAXPROCS(1)

	occupied := make(chan struct{})
	go func() {
		runtime.LockOSThread()
		close(occupied)
		select {}
	}()
	<-occupied

	return unix.Gettid() == os.Getpid()
}

// TestHostStageStaysOnMainThread checks that the stage that executes systemd cannot move to another thread.
func TestHostStageStaysOnMainThread(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), "/proc/self/exe", stageHost).Output()
	if err != nil {
		t.Fatal(err)
	}

	if string(out) != "true" {
		t.Errorf("the stage runs on the main thread: %s, want true", out)
	}
}
