//go:build e2e

package e2e

import (
	"fmt"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestDhcpcd checks that status reports a dhcpcd that configures the interfaces of isthmus, and that the remedy stops it.
func TestDhcpcd(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 1, Systemd: true, Packages: []string{"dhcpcd"}})
	h := s.Host(1)

	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/24"})
	run(t, h, "web", "app")

	// The lab configures eth0, and its hosts have no udev.
	sh(t, h, `sed -i -e '1i nodev' -e '1i denyinterfaces veth* docker* eth0' /etc/dhcpcd.conf; systemctl restart dhcpcd`)
	p := awaitProblem(t, h, problem.ForeignAddresses, "is-v4096")

	if err := runRemedy(t.Context(), p.Remedy, "sed -i", h); err != nil {
		t.Fatal(err)
	}

	eventually(t, 2*time.Minute, func() error {
		found, err := problemsOn(t.Context(), h, "status")
		if err == nil && len(found) > 0 {
			err = fmt.Errorf("problems: %+v", found)
		}

		return err
	})
	sh(t, h, "systemctl is-active dhcpcd")
}
