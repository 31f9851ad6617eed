package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/e2e/lab/machine"
	"github.com/isthmus-net/isthmus/e2e/lab/program"
)

func machineCommand() *cobra.Command {
	var release, console string
	var suite machine.Suite
	disk := func(ctx context.Context) (machine.Disk, error) { return machine.DiskOf(ctx, release, progress) }
	test := program.Command("test PACKAGE...", "Run tests in a machine; prints what go test -json prints", func(ctx context.Context, packages []string) error {
		d, err := disk(ctx)
		if err != nil {
			return err
		}
		suite.Packages, suite.Console = packages, console
		return machine.Test(ctx, d, suite, os.Stdout, progress)
	})
	test.Flags().StringVar(&suite.Tags, "tags", "", "Build tags, joined by commas.")
	test.Flags().StringVar(&suite.Run, "run", ".", "Pattern, as for go test.")
	test.Flags().DurationVar(&suite.Limit, "limit", 20*time.Minute, "For the tests of a package.")
	test.Flags().StringVar(&suite.Plugin, "plugin", "build/plugin", "Directory of the managed plugin.")
	run := program.Command("exec COMMAND [ARGUMENT]...", "Start a machine, run a command on it, power it off", func(ctx context.Context, args []string) error {
		d, err := disk(ctx)
		if err != nil {
			return err
		}
		return runIn(ctx, d, console, args)
	})
	run.Flags().SetInterspersed(false)
	cmd := program.Group("machine", "Run tests or a command on another kernel, in a machine that qemu emulates", test, run)
	cmd.PersistentFlags().StringVar(&release, "release", "bookworm",
		"Debian release whose kernel and engine to run: bookworm has Linux 6.1, trixie 6.12.")
	cmd.PersistentFlags().StringVar(&console, "console", "build/console", "File that gets what the kernel says.")
	return cmd
}

func progress(step string) { fmt.Fprintln(os.Stderr, "machine:", step) }

// runIn runs a command in a machine of its own.
func runIn(ctx context.Context, d machine.Disk, console string, args []string) error {
	console, err := filepath.Abs(console)
	if err != nil {
		return err
	}
	payload, err := os.MkdirTemp("", "isthmus-machine-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(payload)
	var p machine.Printer
	if err := machine.Run(ctx, d, payload, console, []machine.Job{{Args: args}}, &p, progress); err != nil {
		return err
	}
	if p.Status != 0 {
		return fmt.Errorf("the command ended with status %d", p.Status)
	}
	return nil
}
