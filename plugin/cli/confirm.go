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

const yesHelp = "Has no effect, because the command asks no question."

// warn prints a warning that a command disconnects containers, unless the warning is empty. It never waits for an answer,
// because scripts also run in terminals.
func warn(cmd *cobra.Command, warning string) {
	if warning != "" {
		fmt.Fprintln(cmd.ErrOrStderr(), printable(warning))
	}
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
