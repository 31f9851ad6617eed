package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/choice"
)

const yesHelp = "Do not ask before running containers are disconnected."

// confirmDisruption prints a warning that a command disconnects containers, unless the warning is empty. In a terminal, it
// also asks whether to continue, unless yes is set.
func confirmDisruption(cmd *cobra.Command, warning string, yes bool) error {
	if warning == "" {
		return nil
	}

	fmt.Fprintln(cmd.ErrOrStderr(), printable(warning))

	if yes || !isInteractive(cmd) || confirm(cmd, "Continue?") {
		return nil
	}

	return errNotConfirmed
}

// isInteractive reports whether a user can see a question and answer it. A script that captures the output may still have a
// terminal as its input.
func isInteractive(cmd *cobra.Command) bool {
	return isTerminalInput(cmd.InOrStdin()) && isTerminalInput(os.Stderr)
}

func isTerminalInput(r io.Reader) bool {
	f, ok := r.(*os.File)
	if !ok {
		return false
	}
	_, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	return err == nil
}

var errNotConfirmed = errors.New("nothing was changed")

// confirm asks a question and reports whether the answer is yes.
func confirm(cmd *cobra.Command, question string) bool {
	fmt.Fprintf(cmd.ErrOrStderr(), "%s [y/N] ", question)
	typed := make(chan string, 1)
	go func() { // Ctrl-C does not interrupt a blocked read.
		var line string
		for b := make([]byte, 1); !strings.HasSuffix(line, "\n"); line += string(b) { // Read byte by byte, because a buffered read would consume the next answer.
			if _, err := io.ReadFull(cmd.InOrStdin(), b); err != nil {
				break
			}
		}
		typed <- strings.TrimSpace(line)
	}()
	select {
	case line := <-typed:
		word, _ := choice.Of(line, "off", "on")
		return word == "on" || strings.EqualFold(line, "y")
	case <-cmd.Context().Done():
		return false
	}
}
