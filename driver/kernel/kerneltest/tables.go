package kerneltest

import (
	"context"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// AddSandboxTable simulates the creation of an nftables table in a sandbox.
func (f *Fake) AddSandboxTable(sandbox, name string) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.tables = append(f.tables, kernel.SandboxTable{Sandbox: sandbox, Name: name})
}

// SandboxTables implements kernel.Kernel.
func (f *Fake) SandboxTables(context.Context, ...string) ([]kernel.SandboxTable, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	return slices.Clone(f.tables), nil
}

// RemoveSandboxTable implements kernel.Kernel.
func (f *Fake) RemoveSandboxTable(ctx context.Context, t kernel.SandboxTable) error {
	f.mu.Lock()
	defer f.mu.Unlock()

	if err := f.injectedError(ctx, "remove table "+t.Name); err != nil {
		return err
	}

	f.tables = slices.DeleteFunc(f.tables, func(other kernel.SandboxTable) bool { return other == t })

	return nil
}
