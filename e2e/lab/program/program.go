// Package program provides command-line handling for the lab's programs.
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

// Run executes the command line of the process. Like isthmus, it exits with status 80 for a usage error and 1 if the
// command fails.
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

// Command returns a command whose number of arguments follows from use: NAME is required, [NAME] is optional, and a
// final "..." allows any number of additional arguments.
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

// Group returns a command that requires one of the given subcommands.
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
