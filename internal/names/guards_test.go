//go:build kernel

package names

import (
	"fmt"
	"io"
	"net/netip"
	"os/exec"
	"strings"
	"testing"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/names/guard"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// TestBlockedSandboxLosesGuard checks that Docker's resolver gets all queries of a container whose firewall blocks the plugin.
func TestBlockedSandboxLosesGuard(t *testing.T) {
	log := logrus.New()
	log.SetOutput(io.Discard)

	d := newDockerSandbox(t)
	d.start(t)

	web := vip.Service{Name: "web", Addrs: []netip.Addr{netip.MustParseAddr("10.0.0.200")}}
	host := local{sandboxes: []Sandbox{{Path: d.path, Networks: []Network{{ID: 1, Name: "app", Services: []vip.Service{web}}}}}}

	p := &Publisher{Local: host, Gossip: emptyGossip{}}
	p.Publish(nil)

	s := NewService(Config{Local: host, Gossip: emptyGossip{}, Publisher: p, Dir: t.TempDir(), Log: log})
	ended := make(chan error, 1)

	go func() { ended <- s.Run(t.Context()) }()
	t.Cleanup(func() { <-ended })

	nft := func(command string) (out []byte) {
		d.enter(t, func() (err error) { out, err = exec.Command("nft", command).Output(); return err })
		return out
	}

	awaitGuard := func(want bool) {
		lantest.Await(t, "wait for the guard", func() error {
			if tables := string(nft("list tables")); strings.Contains(tables, guard.TableName) != want {
				return fmt.Errorf("the tables are %q", tables)
			}

			return nil
		})
	}

	d.finds(t, "web.", "NOERROR 10.0.0.200")
	awaitGuard(true)

	nft("table ip own { chain out { type filter hook output priority 0; ip saddr 127.0.0.12 drop; }; }")
	d.finds(t, "example.com.", "NXDOMAIN")
	awaitGuard(false)
}
