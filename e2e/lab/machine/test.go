package machine

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"time"
)

const (
	toolFile    = "box" // the box tool in the payload, for labs inside the machine
	toolPackage = "github.com/isthmus-net/isthmus/e2e/lab/box"
)

// Suite selects the tests to run in a machine and their timeout.
type Suite struct {
	Packages []string      // as for go test
	Tags     string        // comma-separated build tags
	Run      string        // pattern, as for go test
	Limit    time.Duration // timeout for each package
	Plugin   string        // directory of the managed plugin, which tests see as build/plugin
	Console  string        // file for the kernel's console output
}

// Test builds the tests, runs them in a machine, and writes the results to w in the format of go test -json. It returns
// an error if the machine fails or a test binary fails outside its tests. Failed tests are reported only in the output.
func Test(ctx context.Context, d Disk, s Suite, w io.Writer, progress func(string)) error {
	console, err := filepath.Abs(s.Console)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(console), 0o755); err != nil {
		return err
	}
	payload, err := os.MkdirTemp(filepath.Dir(console), "payload-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(payload)
	progress("building the tests that run in the machine")
	names, jobs, err := s.fill(ctx, d.arch, payload)
	if err != nil {
		return fmt.Errorf("build tests for the machine: %w", err)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, bootLimit+time.Duration(len(jobs))*(s.Limit+time.Minute),
		errors.New("the tests are still running after their timeout"))
	defer cancel()
	c := &converter{names: names, w: w}
	err = Run(ctx, d, payload, console, jobs, c, progress)
	return errors.Join(err, c.close(), errors.Join(c.failures...))
}

// fill writes the machine's payload to dir, with the layout of the repository.
func (s Suite) fill(ctx context.Context, arch architecture, dir string) (names []string, jobs []Job, err error) {
	list, err := s.packages(ctx)
	if err != nil {
		return nil, nil, err
	}
	if err := build(ctx, arch, "go", "build", "-trimpath", "-ldflags", "-s -w", "-o", filepath.Join(dir, toolFile), toolPackage); err != nil {
		return nil, nil, err
	}
	for _, p := range list {
		to := filepath.Join(dir, p.dir())
		if err := os.MkdirAll(to, 0o755); err != nil {
			return nil, nil, err
		}
		const binary = "tests"
		if err := build(ctx, arch, "go", "test", "-c", "-trimpath", "-ldflags", "-s -w", "-tags", s.Tags, "-o", filepath.Join(to, binary), p.ImportPath); err != nil {
			return nil, nil, err
		}
		if err := copyIfThere(filepath.Join(p.Dir, "testdata"), filepath.Join(to, "testdata")); err != nil {
			return nil, nil, err
		}
		names = append(names, p.ImportPath)
		jobs = append(jobs, Job{Dir: p.dir(), Args: s.command("./" + binary)})
	}

	if err := copyManual(list[0].Module.Dir, dir); err != nil {
		return nil, nil, err
	}
	return names, jobs, copyIfThere(s.Plugin, filepath.Join(dir, "build/plugin"))
}

// command returns the command that runs a test binary in the machine, with the random seeds of this process. Docker's
// programs keep their own Go settings, because the machine has little memory.
func (s Suite) command(binary string) []string {
	args := []string{"env", "ISTHMUS_LAB_UNTUNED=1"}
	for _, name := range []string{"ISTHMUS_SEED", "RAPID_SEED"} {
		if value := os.Getenv(name); value != "" {
			args = append(args, name+"="+value)
		}
	}

	return append(args, binary, "-test.v=test2json", "-test.paniconexit0", "-test.short", "-test.run="+s.Run, "-test.timeout="+s.Limit.String())
}

// copyManual copies the README and the manual, whose commands tests run.
func copyManual(repository, payload string) error {
	if err := copyIfThere(filepath.Join(repository, "docs"), filepath.Join(payload, "docs")); err != nil {
		return err
	}

	text, err := os.ReadFile(filepath.Join(repository, "README.md"))
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(payload, "README.md"), text, 0o644)
}

func build(ctx context.Context, arch architecture, args ...string) error {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = append(os.Environ(), arch.goEnv()...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return nil
}

func copyIfThere(from, to string) error {
	if _, err := os.Stat(from); from == "" || errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(to), 0o755); err != nil {
		return err
	}
	return os.CopyFS(to, os.DirFS(from))
}

// goPackage is the output of go list for one package.
type goPackage struct {
	ImportPath, Dir string
	Module          struct{ Path, Dir string }
}

// dir returns the package's directory relative to the repository root.
func (p goPackage) dir() string {
	return path.Clean("." + strings.TrimPrefix(p.ImportPath, p.Module.Path))
}

func (s Suite) packages(ctx context.Context) ([]goPackage, error) {
	cmd := exec.CommandContext(ctx, "go", append([]string{"list", "-json=ImportPath,Dir,Module", "-tags", s.Tags}, s.Packages...)...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("go list: %w: %s", err, bytes.TrimSpace(stderr.Bytes()))
	}
	var list []goPackage
	for in := json.NewDecoder(bytes.NewReader(out)); in.More(); {
		var p goPackage
		if err := in.Decode(&p); err != nil {
			return nil, fmt.Errorf("go list: %w", err)
		}
		list = append(list, p)
	}
	if len(list) == 0 {
		return nil, fmt.Errorf("no package matches %v", s.Packages)
	}
	return list, nil
}

// converter converts the output of test binaries to go test -json events with go tool test2json.
type converter struct {
	names    []string
	w        io.Writer
	name     string
	cmd      *exec.Cmd
	in       io.WriteCloser
	failures []error
}

func (c *converter) Begin(job int) error {
	c.name = c.names[job]
	cmd := exec.Command("go", "tool", "test2json", "-t", "-p", c.name)
	cmd.Stdout, cmd.Stderr = c.w, os.Stderr
	in, err := cmd.StdinPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return fmt.Errorf("convert output of tests: %w", err)
	}
	c.cmd, c.in = cmd, in
	return nil
}

func (c *converter) Line(line []byte) error {
	_, err := c.in.Write(line)
	return err
}

// End records an exit status above 1 as an error. Status 1 means failed tests, which the output already reports.
func (c *converter) End(status int) error {
	if status > 1 {
		c.failures = append(c.failures, fmt.Errorf("tests of %s: exit status %d", c.name, status))
	}
	return c.close()
}

// close finishes the current package. A package that did not report success counts as failed.
func (c *converter) close() error {
	if c.in == nil {
		return nil
	}
	err := errors.Join(c.in.Close(), c.cmd.Wait())
	c.in = nil
	if err != nil {
		return fmt.Errorf("convert output of tests: %w", err)
	}
	return nil
}
