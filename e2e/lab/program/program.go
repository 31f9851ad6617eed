// Package program runs the command lines of the lab's own programs.
package program

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
)

// Run runs the command line that the process was started with. It ends the process with 80 if that is wrong, as isthmus
// does, and with 1 if what it asks for fails.
func Run(root *cobra.Command) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	status := 80
	root.SilenceErrors, root.CompletionOptions.DisableDefaultCmd = true, true
	root.PersistentPreRun = func(*cobra.Command, []string) { root.SilenceUsage, status = true, 1 }
	if err := root.ExecuteContext(ctx); err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", root.Name(), err)
		os.Exit(status)
	}
}

// Command takes the arguments that use names: one for NAME, one or none for [NAME], and any number more for a last one with "...".
func Command(use, short string, run func(context.Context, []string) error) *cobra.Command {
	names := strings.Fields(use)[1:]
	least, most := 0, len(names)
	for _, name := range names {
		if name[0] != '[' {
			least++
		}
		if strings.HasSuffix(name, "...") {
			most = math.MaxInt
		}
	}
	return &cobra.Command{
		Use: use, Short: short, Args: cobra.MatchAll(cobra.MinimumNArgs(least), cobra.MaximumNArgs(most)),
		RunE: func(cmd *cobra.Command, args []string) error { return run(cmd.Context(), args) },
	}
}

// Group does nothing without one of the commands below it.
func Group(name, short string, commands ...*cobra.Command) *cobra.Command {
	group := &cobra.Command{Use: name, Short: short, Run: func(*cobra.Command, []string) {}, Args: func(_ *cobra.Command, args []string) error {
		if len(args) > 0 {
			return fmt.Errorf("unknown command %q", args[0])
		}
		return errors.New("a command is required")
	}}
	group.AddCommand(commands...)
	return group
}
