// Schedule selects and runs the end-to-end tests for scripts/test. Run it in the root of the repository.
//
//	schedule edited [BASE]
//	schedule run -package DIR [-tags TAGS] [-run PATTERN] [-skip PATTERN] [-timeout TIME] [-until TIME -omitted FILE]
//
// The command edited prints the tests that recent commits add or edit. The command run is a replacement for go test -json
// that starts each test in its own process, longest first, whenever the machine has CPU time left.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := dispatch(ctx, os.Args[1:])
	stop()

	if err != nil {
		fmt.Fprintln(os.Stderr, "schedule:", err)
		os.Exit(1)
	}
}

var errUsage = errors.New("usage: schedule edited [BASE], or schedule run FLAGS")

func dispatch(ctx context.Context, args []string) error {
	if len(args) == 0 {
		return errUsage
	}

	switch args[0] {
	case "run":
		return run(ctx, args[1:])
	case "edited":
		base := ""
		if len(args) > 1 {
			base = args[1]
		}

		names, err := editedTests(ctx, base)
		if err != nil {
			return err
		}

		fmt.Println(strings.Join(names, "\n"))
		return nil
	default:
		return errUsage
	}
}
