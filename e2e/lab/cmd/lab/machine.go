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
	var console string
	var spec machine.Spec
	var suite machine.Suite
	disk := func(ctx context.Context) (machine.Disk, error) { return machine.DiskOf(ctx, spec, progress) }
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
	cmd.PersistentFlags().StringVar(&spec.Release, "release", "bookworm",
		"Debian release whose kernel and engine to run: bullseye has Linux 5.10, bookworm 6.1, trixie 6.12.")
	cmd.PersistentFlags().StringVar(&spec.KernelRelease, "kernel", "", "Take the kernel from this Debian release instead.")
	cmd.PersistentFlags().StringVar(&spec.Architecture, "arch", "amd64", "Architecture of the machine: amd64, arm64 or armv7.")
	cmd.PersistentFlags().StringVar(&spec.BootOptions, "boot-options", "", "Additions to the kernel command line.")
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
