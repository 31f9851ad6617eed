package plugin

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/engine/enginetest"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// fakeEngine serves the part of the Docker API that shared networks need. Like Docker, it completes a request after the
// client has gone, and retries its calls while the plugin is not running.
type fakeEngine struct {
	host    *host
	changes notify.List

	hasFailedContainer atomic.Bool // see failedContainer

	mu       sync.Mutex
	networks map[string]engine.Network // keyed by ID
	pools    map[string]string         // pool ID of each network
	created  int
	refuses  bool // no network can be created, as if its parent interface were missing
}

// stepRemovalReceived is the step at which the engine has accepted a removal, but has not called the plugin yet.
const stepRemovalReceived = "Docker received a removal"

// failedContainer is a container that Docker could not restart.
const failedContainer = `{
	"Name": "/sidecar",
	"HostConfig": {"NetworkMode": "container:web", "RestartPolicy": {"Name": "always"}},
	"State": {"Error": "plugin isthmus:latest found but disabled", "StartedAt": "2026-01-01T00:00:00Z"}
}`

// startEngine gives a host an engine. Call it before start.
func (h *host) startEngine() {
	enginetest.Run(h.t)

	e := &fakeEngine{host: h, networks: map[string]engine.Network{}, pools: map[string]string{}}
	h.engine = e
	h.cfg.DockerSocket = filepath.Join(filepath.Dir(h.cfg.Socket), "docker.sock")

	l, err := net.Listen("unix", h.cfg.DockerSocket)
	if err != nil {
		h.t.Fatal(err)
	}

	server := &http.Server{Handler: enginetest.Versioned(e.ServeHTTP)}
	go server.Serve(l)
	h.t.Cleanup(func() { server.Close() })
}

func (e *fakeEngine) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var answer any = []string{}
	var err error

	switch last := filepath.Base(r.URL.Path); {
	case r.Method == http.MethodDelete:
		e.host.reach(stepRemovalReceived)
		err = e.remove(last)
	case last == "create":
		var n engine.Network
		if err = json.NewDecoder(r.Body).Decode(&n); err == nil {
			answer, err = e.create(n)
		}
	case strings.Contains(r.URL.RawQuery, "exited") && e.hasFailedContainer.Load():
		answer = []json.RawMessage{[]byte(`{"Id": "failed"}`)}
	case strings.HasSuffix(r.URL.Path, "/containers/failed/json"):
		answer = json.RawMessage(failedContainer)
	case last == "networks":
		answer = e.list()
	case last == "volumes":
		answer = struct{}{}
	case last == "info":
		answer = map[string]string{"ServerVersion": "28.0.0"}
	case last == "events":
		e.serveEvents(w, r)
		return
	}

	if err != nil {
		w.WriteHeader(http.StatusInternalServerError)
		answer = map[string]string{"message": err.Error()}
	}

	json.NewEncoder(w).Encode(answer)
}

func (e *fakeEngine) serveEvents(w http.ResponseWriter, r *http.Request) {
	changed := e.changes.Subscribe()

	for {
		w.(http.Flusher).Flush()

		select {
		case <-changed:
			fmt.Fprintln(w, `{"Type": "network", "Action": "create", "timeNano":`, time.Now().UnixNano(), "}")
		case <-r.Context().Done():
			return
		}
	}
}

func (e *fakeEngine) list() []engine.Network {
	e.mu.Lock()
	defer e.mu.Unlock()

	return slices.SortedFunc(maps.Values(e.networks), func(a, b engine.Network) int { return strings.Compare(a.Name, b.Name) })
}

func (e *fakeEngine) setRefuses(refuses bool) {
	e.mu.Lock()
	defer e.mu.Unlock()

	e.refuses = refuses
	e.changes.Notify()
}

func (e *fakeEngine) call(method string, req map[string]any) (map[string]any, error) {
	for {
		resp, err := e.host.tryOnce(method, req)
		if !errors.As(err, new(*url.Error)) || !notify.Wait(e.host.t.Context(), nil, 20*time.Millisecond) {
			return resp, err
		}
	}
}

func (e *fakeEngine) create(n engine.Network) (engine.Network, error) {
	e.mu.Lock()
	e.created++
	n.ID = id64(fmt.Sprintf("%04d", e.created))
	refuses := e.refuses
	e.mu.Unlock()

	if refuses {
		return n, errors.New("the parent interface does not exist")
	}

	pool, err := e.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": n.IPAM.Config[0].Subnet})
	if err != nil {
		return n, err
	}

	if err := e.createInDriver(n, pool); err != nil {
		e.call("IpamDriver.ReleasePool", map[string]any{"PoolID": pool["PoolID"]})
		return n, err
	}

	e.mu.Lock()
	defer e.mu.Unlock()

	e.networks[n.ID] = n
	e.pools[n.ID] = pool["PoolID"].(string)
	e.changes.Notify()

	return n, nil
}

func (e *fakeEngine) createInDriver(n engine.Network, pool map[string]any) error {
	gateway, err := e.call("IpamDriver.RequestAddress", map[string]any{
		"PoolID": pool["PoolID"], "Address": n.IPAM.Config[0].Gateway, "Options": map[string]string{"RequestAddressType": "com.docker.network.gateway"},
	})
	if err != nil {
		return err
	}

	_, err = e.call("NetworkDriver.CreateNetwork", map[string]any{
		"NetworkID": n.ID,
		"Options":   map[string]any{"com.docker.network.generic": n.Options},
		"IPv4Data":  []any{map[string]any{"AddressSpace": "isthmus", "Pool": pool["Pool"], "Gateway": gateway["Address"]}},
	})

	return err
}

func (e *fakeEngine) remove(id string) error {
	e.mu.Lock()
	_, exists := e.networks[id]
	pool := e.pools[id]
	delete(e.networks, id)
	e.mu.Unlock()

	if !exists {
		return nil
	}

	defer e.changes.Notify()

	e.call("IpamDriver.ReleasePool", map[string]any{"PoolID": pool})
	_, err := e.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": id})

	return err
}
