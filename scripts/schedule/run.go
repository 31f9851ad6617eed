package main

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"syscall"
	"time"
)

// run compiles and runs the selected tests. It writes the events of go test -json to standard output.
func run(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("run", flag.ContinueOnError)
	tags := flags.String("tags", "", "the build tags")
	pattern := flags.String("run", ".", "the tests to run")
	skipPattern := flags.String("skip", "^$", "the tests to omit")
	timeout := flags.Duration("timeout", time.Hour, "the time limit for each test")
	until := flags.Int64("until", 0, "the Unix time by which the tests of the rotation should end; 0 for none")
	omitted := flags.String("omitted", "/dev/stderr", "the file for the names of the tests that -until omits")

	var dirs []string
	flags.Func("package", "the directory of a package with tests; can be repeated", func(dir string) error {
		dirs = append(dirs, dir)
		return nil
	})

	if err := flags.Parse(args); err != nil {
		return err
	}
	if flags.NArg() > 0 {
		return errUsage
	}

	skip, err := regexp.Compile(*skipPattern)
	if err != nil {
		return fmt.Errorf("parse -skip: %w", err)
	}

	work, err := os.MkdirTemp("", "schedule")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)

	var queue []test
	for _, dir := range dirs {
		pkg, err := compile(ctx, dir, *tags, work)
		if err != nil {
			return err
		}

		tests, err := pkg.list(ctx, *pattern, skip)
		if err != nil {
			return err
		}

		queue = append(queue, tests...)
	}

	if err := order(queue); err != nil {
		return err
	}

	var l limit
	if *until != 0 {
		l.deadline = time.Unix(*until, 0)
	}

	err = runQueue(ctx, l.prioritize(queue), *timeout, &l)

	return errors.Join(err, l.report(*omitted))
}

// A result is the outcome of the process of one test.
type result struct {
	events []byte
	err    error
}

// runQueue starts the tests in order as the machine admits them, and returns when all of them have ended.
func runQueue(ctx context.Context, queue []test, timeout time.Duration, l *limit) error {
	times, err := readCPUTimes()
	if err != nil {
		return err
	}

	sample := time.NewTicker(time.Second)
	defer sample.Stop()

	m := machine{cores: runtime.NumCPU()}
	results := make(chan result)
	var errs []error

	for {
		for len(queue) > 0 && ctx.Err() == nil && m.admits(queue[0]) {
			next := queue[0]
			queue = queue[1:]

			if l.omits(next, time.Now()) {
				continue
			}

			m.start(next)
			go func() { results <- next.run(ctx, timeout) }()
		}

		if m.running == 0 {
			return errors.Join(append(errs, ctx.Err())...)
		}

		select {
		case r := <-results:
			m.finish()
			_, err := os.Stdout.Write(r.events)
			errs = append(errs, r.err, err)
		case <-sample.C:
			if now, err := readCPUTimes(); err == nil { // Without a sample, the average stays as it is.
				m.observe(times, now)
				times = now
			}
		}
	}
}

// run runs the test in its own process, so that a panic or a timeout ends no other test.
func (t test) run(ctx context.Context, timeout time.Duration) result {
	var log bytes.Buffer

	cmd := exec.CommandContext(ctx, t.pkg.binary, "-test.v=test2json", "-test.paniconexit0", "-test.parallel=2",
		"-test.timeout="+timeout.String(), "-test.run=^"+t.name+"$")
	cmd.Dir = t.pkg.dir
	cmd.Stdout = &log
	cmd.Stderr = &log
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // The test then removes its labs.
	cmd.WaitDelay = time.Minute

	testErr := cmd.Run()
	if testErr != nil {
		testErr = fmt.Errorf("run %s: %w", t.name, testErr)
	}

	convert := exec.Command("go", "tool", "test2json", "-t", "-p", t.pkg.importPath)
	convert.Stdin = &log

	events, err := convert.Output()
	if err != nil {
		err = fmt.Errorf("convert the output of %s: %w", t.name, err)
	}

	return result{events: withoutPackageEvents(events), err: errors.Join(testErr, err)}
}

// packageSummary matches the events that report on a whole package. Each process would repeat them.
var packageSummary = regexp.MustCompile(`(?m)^\{"Time":"[^"]*","Action":"(start|pass|fail|output)","Package":"[^"]*"(,"Elapsed":[^,]*|,"Output":"(PASS|FAIL)\\n")?\}\n`)

func withoutPackageEvents(events []byte) []byte { return packageSummary.ReplaceAll(events, nil) }
