package driver

import (
	"context"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/returnpath"
)

type fakeReturnPaths struct {
	released sync.Map // by sandbox
	errs     map[string]error
}

func (f *fakeReturnPaths) Keep(map[string][]returnpath.Path) map[string]error { return f.errs }
func (f *fakeReturnPaths) Expire()                                            {}
func (f *fakeReturnPaths) Release(sandbox string)                             { f.released.Store(sandbox, true) }
func (f *fakeReturnPaths) Run(context.Context) error                          { return nil }

func TestReturnPathLeftovers(t *testing.T) {
	h := startHost(t)
	h.kernel.AddSandboxTable("/s/web", returnpath.TableName)

	h.await("the sandbox is released", func() bool {
		_, isReleased := h.returnPaths.released.Load("/s/web")
		return isReleased
	})
}

func TestReturnPathError(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.returnPaths.errs = map[string]error{"/s/web": context.DeadlineExceeded}
	h.start(fastIntervals)
	defer h.stop()

	h.await("the error is reported", h.problem(problem.KernelRefuses, "published ports of container web"))
}
