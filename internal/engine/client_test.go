package engine_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/engine/enginetest"
)

// serve returns a client for a fake engine that serves handler on a Unix socket.
func serve(t *testing.T, handler http.HandlerFunc) *engine.Client {
	t.Helper()
	enginetest.Run(t)
	socket := filepath.Join(t.TempDir(), "docker.sock")
	client := engine.New(socket)
	t.Cleanup(client.Close)
	if client.HasSocket() || engine.New("/dev/null").HasSocket() {
		t.Error("takes anything for a socket")
	}
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	srv := &http.Server{Handler: enginetest.Versioned(handler)}
	go srv.Serve(l)
	t.Cleanup(func() { srv.Close() })
	if !client.HasSocket() {
		t.Error("does not see the socket")
	}
	return client
}

func TestNetworks(t *testing.T) {
	answer := `[{"Name":"bridge","Id":"5f1c","Driver":"bridge"},{"Name":"app","Id":"77aa","Driver":"isthmus:latest"}]`
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/networks" {
			w.WriteHeader(http.StatusNotFound)
		}
		fmt.Fprint(w, answer)
	})
	got, err := client.Networks(t.Context())
	if err != nil || len(got) != 2 || got[0].ID != "5f1c" || got[1].Name != "app" || got[1].Driver != "isthmus:latest" {
		t.Errorf("got %v, %v", got, err)
	}
	answer = `{"message":"starting"`
	if _, err := client.Networks(t.Context()); err == nil {
		t.Error("takes half an answer for a complete listing")
	}
}

func TestErrorContainsEngineMessage(t *testing.T) {
	client := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusConflict)
		fmt.Fprint(w, `{"message":"network has active endpoints"}`)
	})
	_, err := client.Networks(t.Context())
	var failed *engine.Error
	if !errors.As(err, &failed) || *failed != (engine.Error{Status: http.StatusConflict, Message: "network has active endpoints"}) {
		t.Errorf("got %v", err)
	}
}

func TestNoSocket(t *testing.T) {
	enginetest.Run(t)
	socket := filepath.Join(t.TempDir(), "docker.sock")
	_, err := engine.New(socket).Networks(t.Context())
	if want := "dial unix " + socket + ": connect: no such file or directory"; err == nil || err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
}

// TestSocketStale covers a restarted engine whose old socket is still visible through a bind mount.
func TestSocketStale(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "docker.sock")
	client := engine.New(socket)
	if client.SocketStale(t.Context()) || engine.New("/dev/null").SocketStale(t.Context()) {
		t.Error("takes nothing for a socket that was left")
	}
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket, Net: "unix"})
	if err != nil {
		t.Fatal(err)
	}
	if client.SocketStale(t.Context()) {
		t.Error("takes the socket of a busy engine for one that was left")
	}
	l.SetUnlinkOnClose(false)
	l.Close()
	if !client.SocketStale(t.Context()) {
		t.Error("does not see that nobody serves the socket")
	}
}

func TestInfo(t *testing.T) {
	client := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"ServerVersion":"29.0.3","DefaultAddressPools":[{"Base":"10.200.0.0/16","Size":24}]}`)
	})
	info, err := client.Info(t.Context())
	if err != nil || info.ServerVersion != "29.0.3" || len(info.DefaultAddressPools) != 1 || info.DefaultAddressPools[0].Base.Value.String() != "10.200.0.0/16" {
		t.Errorf("got %+v, %v", info, err)
	}
}

func TestRequiresTLSOnLoopback(t *testing.T) {
	for cidrs, want := range map[string]bool{`["::1/128","127.0.0.0/8"]`: false, `["0.0.0.0/0"]`: false, `["10.0.0.0/8"]`: true, `null`: true} {
		client := serve(t, func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintf(w, `{"RegistryConfig":{"InsecureRegistryCIDRs":%s}}`, cidrs)
		})

		if info, err := client.Info(t.Context()); err != nil || info.RequiresTLSOnLoopback() != want {
			t.Errorf("%s: got %+v, %v; want %t", cidrs, info, err, want)
		}
	}
}

func TestMalformedFields(t *testing.T) {
	client := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"DefaultAddressPools":[{"Base":"invalid Prefix"}],"ServerVersion":"28.5.2",
			"State":{"StartedAt":"","FinishedAt":0,"Running":true}}`)
	})

	if isOlder, err := client.IsBefore(t.Context(), 29); err != nil || !isOlder {
		t.Errorf("IsBefore: %t, %v", isOlder, err)
	}
	if _, err := client.Failure(t.Context(), "web"); err != nil {
		t.Errorf("Failure: %v", err)
	}
}

// TestIsRunningAndPublished checks the lookup of a container's state and of a published host port.
func TestIsRunningAndPublished(t *testing.T) {
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/containers/json":
			if r.URL.Query().Get("filters") != `{"publish":["8080/tcp"]}` {
				fmt.Fprint(w, `[]`)
				return
			}
			fmt.Fprint(w, `[{"Id":"77aa","Names":["/web"],"Ports":[{"PrivatePort":443,"PublicPort":8443,"Type":"tcp"},{"PrivatePort":80,"PublicPort":8080,"Type":"tcp"}]}]`)
		case "/containers/77aa/json", "/containers/web/json":
			fmt.Fprint(w, `{"State":{"Running":true},"NetworkSettings":{"SandboxKey":"/s/web"}}`)
		case "/containers/off/json":
			fmt.Fprint(w, `{"State":{"Running":false}}`)
		default:
			w.WriteHeader(http.StatusNotFound)
			fmt.Fprint(w, `{"message":"no such container"}`)
		}
	})
	for _, c := range []struct {
		name        string
		running, ok bool
	}{{"web", true, true}, {"off", false, true}, {"nosuch", false, false}, {"../containers/web", false, false}, {"", false, false}} {
		if running, ok, err := client.IsRunning(t.Context(), c.name); running != c.running || ok != c.ok || err != nil {
			t.Errorf("%q runs: %t, is there: %t, %v", c.name, running, ok, err)
		}
	}
	if got, err := client.Published(t.Context(), "tcp", 8080); err != nil || got != (engine.PublishedPort{Name: "web", Port: 80, Sandbox: "/s/web"}) {
		t.Errorf("port 8080: %+v, %v", got, err)
	}
	if got, err := client.Published(t.Context(), "udp", 8080); err != nil || got.Name != "" {
		t.Errorf("port 8080 of UDP: %+v, %v", got, err)
	}
}

// TestCreateNetwork checks that a network as listed by one engine can be used to create it on another.
func TestCreateNetwork(t *testing.T) {
	const listed = `{"Name":"app","Id":"77aa","Created":"2026-12-01T10:00:00Z","Scope":"local","Driver":"isthmus:latest","EnableIPv4":true,"EnableIPv6":true,
		"IPAM":{"Driver":"isthmus:latest","Options":null,"Config":[{"Subnet":"10.1.0.0/16","IPRange":"10.1.1.0/24","Gateway":"10.1.0.1",
		"AuxiliaryAddresses":{"printer":"10.1.0.9"}},{"Subnet":"fd01::/64"}]},"Internal":true,"Attachable":false,"Containers":{},
		"Options":{"everywhere":"on"},"Labels":{"team":"a b"}}`
	var sent map[string]any
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		switch r.Method + " " + r.URL.Path {
		case "GET /networks":
			fmt.Fprint(w, "["+listed+"]")
		case "POST /networks/create":
			body, _ := io.ReadAll(r.Body)
			if err := json.Unmarshal(body, &sent); err != nil {
				t.Error(err)
			}
			w.WriteHeader(http.StatusCreated)
			fmt.Fprint(w, `{"Id":"88bb","Warning":""}`)
		}
	})
	networks, err := client.Networks(t.Context())
	if err != nil || len(networks) != 1 {
		t.Fatalf("got %v, %v", networks, err)
	}
	networks[0].ID, networks[0].Scope = "", ""
	if id, err := client.CreateNetwork(t.Context(), networks[0]); id != "88bb" || err != nil {
		t.Errorf("got %q, %v", id, err)
	}
	var want map[string]any
	if err := json.Unmarshal([]byte(listed), &want); err != nil {
		t.Fatal(err)
	}
	for _, key := range []string{"Id", "Created", "Scope", "Containers"} {
		delete(want, key)
	}
	delete(want["IPAM"].(map[string]any), "Options")
	want["CheckDuplicate"] = true
	if !reflect.DeepEqual(sent, want) {
		t.Errorf("sent %v\nwant %v", sent, want)
	}
}

// TestNetworkUsed checks that a stopped container still counts as using its network.
func TestNetworkUsed(t *testing.T) {
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("all") != "1" || !strings.HasPrefix(r.FormValue("filters"), `{"network":{"`) {
			t.Errorf("asked for %s", r.URL)
		}
		fmt.Fprint(w, `[{"State":"exited","NetworkSettings":{"Networks":{"app":{"NetworkID":"77aa"},"new":{"NetworkID":""}}}}]`)
	})
	for _, c := range []struct {
		id, name     string
		byID, byName bool
	}{{"77aa", "app", true, false}, {"88bb", "app", false, false}, {"99cc", "new", false, true}} { // 88bb has replaced the container's network
		if byID, byName, err := client.NetworkUsed(t.Context(), c.id, c.name); byID != c.byID || byName != c.byName || err != nil {
			t.Errorf("%s %s: %t, %t, %v", c.id, c.name, byID, byName, err)
		}
	}
}

func TestPendingNetworks(t *testing.T) {
	var container string
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/networks" {
			fmt.Fprint(w, `[{"Id":"1","Name":"app","Driver":"isthmus"},{"Id":"2","Name":"front","Driver":"bridge"},{"Id":"3","Name":"back","Driver":"bridge","Internal":true}]`)
		} else if r.FormValue("filters") == `{"name":{"^/?web\\.1$":true}}` {
			fmt.Fprint(w, container)
		}
	})
	for listed, want := range map[string]string{
		`[{"State":"created","NetworkSettings":{"Networks":{"app":{"GwPriority":1},"front":{}}}}]`: "[{1 app 1 false false} {2 front 0 true false}] <nil>",
		`[{"State":"exited","NetworkSettings":{"Networks":{"app":{},"back":{}}}}]`:                 "[{1 app 0 false false} {3 back 0 false false}] <nil>",
		`[{"State":"running","NetworkSettings":{"Networks":{"app":{},"front":{}}}}]`:               "[] <nil>",
		`[]`: "[] <nil>",
	} {
		container = listed
		if got := fmt.Sprint(client.PendingNetworks(t.Context(), "web.1")); got != want {
			t.Errorf("%s: %s, want %s", listed, got, want)
		}
	}
}

func TestRemoveNetwork(t *testing.T) {
	status := http.StatusNoContent
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodDelete || r.URL.Path != "/networks/77aa" {
			t.Errorf("asked for %s %s", r.Method, r.URL)
		}
		w.WriteHeader(status)
	})
	for _, c := range []struct {
		status int
		want   error
	}{{http.StatusNoContent, nil}, {http.StatusNotFound, nil}, {http.StatusForbidden, engine.ErrInUse}} {
		status = c.status
		if err := client.RemoveNetwork(t.Context(), "77aa"); !errors.Is(err, c.want) {
			t.Errorf("answered %d: %v", c.status, err)
		}
	}
	status = http.StatusInternalServerError
	if err := client.RemoveNetwork(t.Context(), "77aa"); err == nil || errors.Is(err, engine.ErrInUse) {
		t.Errorf("after a failure: %v", err)
	}
}

func TestDriverName(t *testing.T) {
	client := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `[{"Name":"old:1","Enabled":false,"Config":{"Interface":{"Socket":"isthmus.sock"}}},
			{"Name":"volumes:latest","Enabled":true,"Config":{"Interface":{"Socket":"v.sock"}}},
			{"Name":"net:latest","Enabled":true,"Config":{"Interface":{"Socket":"isthmus.sock"}}}]`)
	})
	for socket, want := range map[string]string{"isthmus.sock": "net:latest", "other.sock": ""} {
		if name, err := client.DriverName(t.Context(), socket); name != want || err != nil {
			t.Errorf("%s: %q, %v", socket, name, err)
		}
	}
}

// TestPulled checks that a locally created plugin is not mistaken for one with the same name in an image registry.
func TestPulled(t *testing.T) {
	for reference, want := range map[string]bool{
		"": false, "isthmus:latest": false, "lab/isthmus:latest": false,
		"docker.io/lab/isthmus:latest": true, "registry.lan/isthmus:1.0": true, "registry:5000/isthmus:1.0": true, "localhost/isthmus:1.0": true,
	} {
		if got := (engine.Plugin{Reference: reference}).Pulled(); got != want {
			t.Errorf("%q: %t", reference, got)
		}
	}
}
