package linux

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// SandboxTables implements Kernel.
func (s sandboxes) SandboxTables(ctx context.Context, dirs ...string) (out []kernel.SandboxTable, err error) {
	var errs []error

	paths := map[string]string{} // by file name, because a directory can have several paths
	for _, dir := range append([]string{s.dir}, dirs...) {
		entries, err := os.ReadDir(dir)
		if !errors.Is(err, os.ErrNotExist) {
			errs = append(errs, err)
		}

		for _, e := range entries {
			paths[e.Name()] = filepath.Join(dir, e.Name())
		}
	}

	for _, path := range paths {
		if ctx.Err() != nil {
			return out, ctx.Err()
		}

		box := nftconn.Sandbox{Path: path, Dir: s.dir}
		err := box.Enter(func(c *nftconn.Conn) error {
			tables, err := c.ListTables()
			for _, t := range tables {
				out = append(out, kernel.SandboxTable{Sandbox: path, Family: byte(t.Family), Name: t.Name})
			}

			return err
		})
		if err != nil && !errors.Is(err, sandbox.ErrNone) {
			errs = append(errs, fmt.Errorf("list the nftables tables of network namespace %s: %w", path, err))
		}
	}

	return out, errors.Join(errs...)
}

// RemoveSandboxTable implements Kernel.
func (s sandboxes) RemoveSandboxTable(_ context.Context, t kernel.SandboxTable) error {
	box := nftconn.Sandbox{Path: t.Sandbox, Dir: s.dir}
	if err := box.Remove(&nftables.Table{Name: t.Name, Family: nftables.TableFamily(t.Family)}); err != nil {
		return fmt.Errorf("remove nftables table %s: %w", t.Name, err)
	}

	return nil
}
