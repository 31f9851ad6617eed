package driver

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/isthmus-net/isthmus/internal/engine"
)

var errEngineStopped = errors.New("the engine is not running")

// stoppedEngine lists the network shop once it is running.
type stoppedEngine struct {
	fakeContainers
	isMasked  bool
	isRunning atomic.Bool
}

func (e *stoppedEngine) SocketMasked() bool { return e.isMasked }

func (e *stoppedEngine) Networks(context.Context) ([]engine.Network, error) {
	if !e.isRunning.Load() {
		return nil, errEngineStopped
	}

	return []engine.Network{{ID: "shop", Name: "Shop"}}, nil
}

func TestNetworkNames(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("shop", shopSubnets))

	restartWith := func(engine *stoppedEngine) {
		h.containers = engine
		h.restart(fastIntervals)
	}
	has := func(name string, err error) func() bool {
		return func() bool {
			n := h.DockerNetworks()[0]

			return n.Name == name && errors.Is(n.NameErr, err)
		}
	}

	restartWith(&stoppedEngine{isMasked: true})
	h.await("the masked socket is reported", has("", errSocketMasked))

	engine := &stoppedEngine{}
	restartWith(engine)
	h.await("the failed query is reported", has("", errEngineStopped))

	engine.isRunning.Store(true)
	h.await("the name is stored", has("Shop", nil))

	restartWith(&stoppedEngine{isMasked: true})
	h.await("the stored name needs no engine", has("Shop", nil))
}
