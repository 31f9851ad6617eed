package networks

import (
	"fmt"
	"slices"
	"sync"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// localBridges tracks the networks that combine Docker's bridge driver with an IPAM driver of isthmus. Docker creates such a
// network when a user forgets -d. The combination works and may be intended, so it causes a notice instead of a problem.
type localBridges struct {
	mu     sync.Mutex
	names  []string // sorted
	driver string   // the name under which the engine knows isthmus
}

// update finds these networks in the engine's list, and logs the new ones.
func (b *localBridges) update(listed []engine.Network, driver string, log logrus.FieldLogger) {
	var names []string
	for _, n := range listed {
		if n.Driver == "bridge" && (n.IPAM.Driver == driver || n.IPAM.Driver == dhcpDriver) {
			names = append(names, n.Name)
		}
	}

	slices.Sort(names)

	b.mu.Lock()
	before := b.names
	b.names = names
	b.driver = driver
	b.mu.Unlock()

	for _, name := range names {
		if !slices.Contains(before, name) {
			log.WithField("network", name).Warn(localBridgeNotice([]string{name}, driver))
		}
	}
}

// Notices returns the lines for the status.
func (b *localBridges) Notices() []string {
	b.mu.Lock()
	defer b.mu.Unlock()

	if len(b.names) == 0 {
		return nil
	}

	return []string{localBridgeNotice(b.names, b.driver)}
}

func localBridgeNotice(names []string, driver string) string {
	return fmt.Sprintf("isthmus only assigns the addresses of %s: Docker's bridge driver does not connect hosts. To span hosts, recreate with `-d %s`.",
		cluster.FormatList(names), driver)
}

const dhcpDriver = driver.DHCPAddressSpace
