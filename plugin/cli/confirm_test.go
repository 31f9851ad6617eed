package cli

import (
	"fmt"
	"io"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// terminalWith returns a terminal into which the user has typed a line.
func terminalWith(t *testing.T, line string) *os.File {
	open := func(name string) *os.File {
		f, err := os.OpenFile(name, os.O_RDWR|unix.O_NOCTTY, 0)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { f.Close() })

		return f
	}

	keyboard := open("/dev/ptmx")
	if err := unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}

	number, err := unix.IoctlGetUint32(int(keyboard.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}

	terminal := open(fmt.Sprint("/dev/pts/", number))
	fmt.Fprintln(keyboard, line)

	return terminal
}

// Scripts also run in terminals, so the typed answer must be ignored.
func TestDisruptionsOnlyWarn(t *testing.T) {
	socket := fakePlugin(t, "GET status", `{"ready":true,"endpoints":1}`, "GET members", `[{"state":"failed"}]`)

	stdin, stderr := os.Stdin, os.Stderr
	defer func() { os.Stdin, os.Stderr = stdin, stderr }()

	captured, err := os.Create(t.TempDir() + "/stderr")
	if err != nil {
		t.Fatal(err)
	}
	defer captured.Close()

	for _, line := range []string{"reset --force", "key rotate", "reset --force --yes", "key rotate --yes"} {
		os.Stdin = terminalWith(t, "n")

		for _, os.Stderr = range []*os.File{os.Stdin, captured} {
			err := Program{}.Run(t.Context(), io.Discard, append(strings.Fields(line), "--socket", socket)...)
			if !strings.HasPrefix(fmt.Sprint(err), "asked") {
				t.Errorf("%s has not reached the plugin: %v", line, err)
			}
		}
	}

	if text, _ := os.ReadFile(captured.Name()); strings.Count(string(text), "disconnect") != 4 {
		t.Errorf("scripts got these warnings:\n%s", text)
	}
}
