package engine

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/engine/enginetest"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// fake is an engine whose containers the test starts and stops.
type fake struct {
	changed notify.List
	objects map[string]string // fixed responses by path

	mu        sync.Mutex
	running   map[string]string        // inspect responses by container ID
	inspected map[string]int           // number of inspections by container ID
	locked    map[string]chan struct{} // containers whose inspections block, and paths whose requests block
	broken    map[string]bool          // containers whose inspections fail
	lists     int                      // number of list requests
	streams   map[chan string]bool     // open event streams
	buffered  []string                 // earlier events, for streams that start at the beginning
	frozen    bool                     // event streams neither deliver events nor end

	idleTimeout time.Duration // idle timeout for used connections; 0 means none

	runs   string // see findEngine
	starts int
	held   bool // only systemd holds the socket, so a connection would start the engine
}

func newFake() *fake {
	return &fake{running: map[string]string{}, inspected: map[string]int{}, locked: map[string]chan struct{}{}, broken: map[string]bool{}, streams: map[chan string]bool{}}
}

// serve serves the API on l until stop is called, which closes all connections.
func (f *fake) serve(l net.Listener) (srv *http.Server, stop func()) {
	f.do(func() {
		f.starts++
		f.runs, f.held = fmt.Sprint(f.starts), false
	})
	srv = &http.Server{Handler: enginetest.Versioned(f.ServeHTTP), ReadHeaderTimeout: 5 * time.Minute, IdleTimeout: f.idleTimeout}
	var served sync.WaitGroup
	served.Go(func() { srv.Serve(l) })
	return srv, func() {
		f.do(func() { f.runs = "" })
		srv.Close()
		served.Wait()
	}
}

func (f *fake) find() (string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.runs, nil
}

func (f *fake) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	path := strings.Split(r.URL.Path, "/")

	f.mu.Lock()
	object, locked := f.objects[r.URL.Path], f.locked[r.URL.Path]
	f.mu.Unlock()

	if locked != nil {
		select {
		case <-locked:
		case <-r.Context().Done():
		}
	}

	switch {
	case r.URL.Path == "/events":
		f.stream(w, r)
	case r.URL.Path == "/containers/json":
		f.do(func() {
			f.lists++
			listed := []map[string]any{}
			for id, text := range f.running {
				listed = append(listed, summarize(id, text))
			}
			json.NewEncoder(w).Encode(listed)
		})
	case object != "":
		fmt.Fprint(w, object)
	case r.URL.Path == "/volumes":
		fmt.Fprint(w, "{}")
	case r.URL.Path == "/networks":
		fmt.Fprint(w, "[]")
	case len(path) == 4 && path[1] == "containers" && path[3] == "json":
		id := path[2]
		f.do(func() {
			f.inspected[id]++
			locked = f.locked[id]
		})
		if locked != nil {
			select {
			case <-locked:
			case <-r.Context().Done():
				return
			}
		}
		f.do(func() {
			switch answer, ok := f.running[id]; {
			case f.broken[id]:
				w.WriteHeader(http.StatusInternalServerError)
			case !ok:
				w.WriteHeader(http.StatusNotFound)
			default:
				fmt.Fprint(w, answer)
			}
		})
	default:
		w.WriteHeader(http.StatusNotFound)
	}
}

// summarize turns an inspection into an entry of the container list.
func summarize(id, text string) map[string]any {
	var in inspection
	if err := json.Unmarshal([]byte(text), &in); err != nil {
		panic(err)
	}

	state := "exited"
	if in.State.Running {
		state = "running"
	}

	return map[string]any{"Id": id, "Names": []string{in.Name}, "State": state, "Labels": in.Config.Labels, "Mounts": in.Mounts, "NetworkSettings": in.NetworkSettings}
}

func (f *fake) stream(w http.ResponseWriter, r *http.Request) {
	seconds, _, _ := strings.Cut(r.URL.Query().Get("until"), ".")
	until, err := strconv.ParseInt(seconds, 10, 64)
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	events := make(chan string, 1000)
	f.do(func() {
		f.streams[events] = true
		if strings.HasPrefix(r.URL.Query().Get("since"), "1.") {
			fmt.Fprint(w, strings.Join(f.buffered, ""))
		}
	})
	defer f.do(func() { delete(f.streams, events) })
	w.(http.Flusher).Flush()
	end := time.After(time.Until(time.Unix(until+1, 0)))
	for {
		select {
		case e := <-events:
			fmt.Fprint(w, e)
			w.(http.Flusher).Flush()
		case <-end:
			if !f.is(func() bool { return f.frozen }) {
				return
			}
		case <-r.Context().Done():
			return
		}
	}
}

// do runs change with the lock held and notifies subscribers.
func (f *fake) do(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
	f.changed.Notify()
}

func (f *fake) is(what func() bool) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return what()
}

// emit sends events. Each event consists of the type, the action, the actor ID and one attribute: the container of a network,
// the driver of a volume, a signal, or the hash of a Compose container.
func (f *fake) emit(events ...[4]string) {
	f.do(func() {
		for _, e := range events {
			text := fmt.Sprintf(`{"Type":%q,"Action":%q,"Actor":{"ID":%q,"Attributes":{"container":%q,"signal":%[4]q,"driver":%[4]q,"com.docker.compose.config-hash":%[4]q,"name":"x"}},"timeNano":%d}`+"\n",
				e[0], e[1], e[2], e[3], time.Now().UnixNano())
			f.buffered = append(f.buffered, text)
			for s := range f.streams {
				if !f.frozen {
					s <- text
				}
			}
		}
	})
}

// start starts a container on the given networks and emits the same events as a real engine.
func (f *fake) start(id, name string, networks ...string) {
	f.set(id, name, "", networks...)
	for _, n := range networks {
		f.emit([4]string{"network", "connect", "id of " + n, id})
	}
	f.emit([4]string{"container", "start", id})
}

// set adds or updates a running container without emitting events.
func (f *fake) set(id, name, health string, networks ...string) {
	at := map[string]any{}
	for _, n := range networks {
		at[n] = map[string]any{"EndpointID": id + " on " + n, "NetworkID": "id of " + n, "DNSNames": []string{name, id}}
	}
	text, err := json.Marshal(map[string]any{
		"Id": id, "Name": "/" + name, "State": map[string]any{"Running": true, "Health": map[string]any{"Status": health}},
		"NetworkSettings": map[string]any{"SandboxKey": "/run/docker/netns/" + id, "Networks": at},
	})
	if err != nil {
		panic(err)
	}
	f.do(func() { f.running[id] = string(text) })
}

// stop stops a container and emits its die event.
func (f *fake) stop(id string) {
	f.do(func() { delete(f.running, id) })
	f.emit([4]string{"container", "die", id})
}

// inspections returns the number of times that a container was inspected.
func (f *fake) inspections(id string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.inspected[id]
}

// fixture is a Mirror that follows a fake engine.
type fixture struct {
	*testing.T
	engine        *fake
	list          *Mirror
	listen        func() net.Listener
	server        *http.Server
	socket        net.Listener
	off           func() // stops the engine; on starts it again
	stop          func() // stops list
	listChanged   <-chan struct{}
	engineChanged <-chan struct{} // signaled when the engine receives a request or changes
}

// bubble runs a test against a fake engine whose initial containers are set up by prepare. It uses simulated time and
// in-memory connections.
func bubble(t *testing.T, prepare func(*fake), f func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		conns := make(chan net.Conn)
		connect := func(ctx context.Context) (net.Conn, error) {
			here, there := net.Pipe()
			select {
			case conns <- there:
				return here, nil
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
		listen := func() net.Listener { return &pipes{conns: conns, closed: make(chan struct{})} }

		log := logrus.New()
		log.SetOutput(t.Output())
		engine := newFake()
		client := newClient("", engine.find, func(ctx context.Context) (net.Conn, error) {
			if engine.is(func() bool { return engine.held }) {
				t.Error("starts the engine that was stopped")
			}
			return connect(ctx)
		})
		defer client.Close()

		db, err := bbolt.Open(filepath.Join(t.TempDir(), "state.db"), 0o600, &bbolt.Options{NoSync: true})
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()

		b := &fixture{T: t, engine: engine, listen: listen, engineChanged: engine.changed.Subscribe()}
		prepare(b.engine)
		b.on()
		b.run(NewMirror(client, db, log))
		defer func() {
			b.stop()
			b.off()
		}()
		f(b)
	})
}

// run runs list until b.stop is called.
func (b *fixture) run(list *Mirror) {
	b.list = list
	b.listChanged = list.Subscribe()
	ctx, cancel := context.WithCancel(b.Context())

	var ran sync.WaitGroup
	ran.Go(func() {
		if err := list.Run(ctx); err != nil {
			b.Error(err)
		}
	})

	b.stop = func() {
		cancel()
		ran.Wait()
	}
}

func (b *fixture) on() {
	b.socket = b.listen()
	b.server, b.off = b.engine.serve(b.socket)
}

// await waits until ok returns true.
func (b *fixture) await(what string, ok func() bool) {
	b.Helper()
	late := time.After(time.Minute)
	for !ok() {
		select {
		case <-b.listChanged:
		case <-b.engineChanged:
		case <-late:
			b.Fatalf("not in a minute: %s; there are %v, error %v", what, b.list.Endpoints(), b.list.Err())
		}
	}
}

// names waits until the list is current and contains exactly the given endpoints, which must be sorted.
func (b *fixture) names(want ...string) {
	b.Helper()
	b.await(fmt.Sprintf("names are %q", want), func() bool {
		var got []string
		for _, ep := range b.list.Endpoints() {
			got = append(got, ep.Name+" on "+ep.NetworkName)
		}
		slices.Sort(got)
		return slices.Equal(got, want) && b.list.Err() == nil
	})
}

// pipes is a listener for in-memory connections, which can be used inside a synctest bubble.
type pipes struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func (p *pipes) Accept() (net.Conn, error) {
	select {
	case c := <-p.conns:
		return c, nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

func (p *pipes) Close() error {
	p.once.Do(func() { close(p.closed) })
	return nil
}

func (p *pipes) Addr() net.Addr { return &net.UnixAddr{} }
