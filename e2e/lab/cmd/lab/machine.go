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
	test := program.Command("test PACKAGE...", "Run tests in a virtual machine, with the output format of go test -json", func(ctx context.Context, packages []string) error {
		d, err := disk(ctx)
		if err != nil {
			return err
		}
		suite.Packages, suite.Console = packages, console
		return machine.Test(ctx, d, suite, os.Stdout, progress)
	})
	test.Flags().StringVar(&suite.Tags, "tags", "", "Comma-separated build tags.")
	test.Flags().StringVar(&suite.Run, "run", ".", "Pattern that selects tests, as for go test.")
	test.Flags().DurationVar(&suite.Limit, "limit", 20*time.Minute, "Timeout for the tests of each package.")
	test.Flags().StringVar(&suite.Plugin, "plugin", "build/plugin", "Directory of the managed plugin.")
	run := program.Command("exec COMMAND [ARGUMENT]...", "Start a virtual machine, run a command in it, and power it off", func(ctx context.Context, args []string) error {
		d, err := disk(ctx)
		if err != nil {
			return err
		}
		return runIn(ctx, d, console, args)
	})
	run.Flags().SetInterspersed(false)
	cmd := program.Group("machine", "Run tests or a command on another kernel, in a qemu virtual machine", test, run)
	cmd.PersistentFlags().StringVar(&release, "release", "bookworm",
		"Debian release whose kernel and engine to run: bookworm has Linux 6.1, trixie 6.12.")
	cmd.PersistentFlags().StringVar(&console, "console", "build/console", "File for the kernel's console output.")
	return cmd
}

func progress(step string) { fmt.Fprintln(os.Stderr, "machine:", step) }

// runIn runs a command in a new virtual machine.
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
		return fmt.Errorf("the command exited with status %d", p.Status)
	}
	return nil
}
