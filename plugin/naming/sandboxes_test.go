package naming

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/names"
)

// startingDriver has one container, which the engine has not reported.
type startingDriver struct{ Driver }

func (startingDriver) JoinedEndpoints() []driver.JoinedEndpoint {
	return []driver.JoinedEndpoint{{Network: 1, Docker: "n1", Sandbox: "s"}, {Network: 2, Docker: "n2", Sandbox: "s"}}
}

func (startingDriver) DockerNetworks() []driver.DockerNetwork {
	return []driver.DockerNetwork{
		{ID: "n1", Name: "back", Cluster: 1, Services: "web=10.1.0.200"},
		{ID: "n2", Name: "app", Cluster: 2, Services: "web=10.2.0.200"},
	}
}

func TestUnreportedSandbox(t *testing.T) {
	db, err := bbolt.Open(filepath.Join(t.TempDir(), "state.db"), 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()

	s := New(Config{DB: db, Engine: engine.New(""), Mirror: engine.NewMirror(nil, nil, nil), State: func() *cluster.State { return &cluster.State{} }, Log: logrus.New()})
	s.Driver = startingDriver{}

	view := names.View{Directory: &names.Directory{}, Networks: s.Sandboxes()[0].Networks}

	for name, want := range map[string]string{
		"web":       "[10.2.0.200] true",
		"WEB.app":   "[10.2.0.200] true",
		"web.back":  "[10.1.0.200] true",
		"web.other": "[] false",
	} {
		if got := fmt.Sprint(view.Lookup(name, false)); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}
