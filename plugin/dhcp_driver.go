package plugin

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"

	docker "github.com/docker/go-plugins-helpers/ipam"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/environment"
)

// dhcpDriver is the name of a second IPAM driver. It behaves like the main IPAM driver with dhcp=on, except that it
// asks Docker for the MAC address of each container. Before engine 29, the MAC address is the only thing that
// identifies a container when its address is requested.
//
// A separate driver is needed because the capability RequiresMACAddress applies to a whole IPAM driver, and makes
// Docker set a random MAC address on every interface that has no --mac-address (moby, daemon/libnetwork/network.go). In
// the main driver, it would override the stable MAC addresses of macvlan containers and prevent ipvlan containers from
// starting.
const dhcpDriver = driver.DHCPAddressSpace

// dhcpSocket returns where Docker discovers dhcpDriver. A managed plugin can register only one name, so this is an
// ordinary plugin socket, which the managed plugin creates through its mount "sandboxes".
func dhcpSocket(cfg config.Config) string {
	if environment.IsManaged() {
		return filepath.Join(filepath.Dir(environment.BinaryLink), "plugins", dhcpDriver+".sock")
	}

	name := filepath.Base(cfg.Socket)

	return filepath.Join(filepath.Dir(cfg.Socket), name[:len(name)-len(filepath.Ext(name))]+"-dhcp.sock")
}

// dhcpDriverName returns the name under which Docker knows dhcpDriver, which depends on the plugin's socket.
func dhcpDriverName(cfg config.Config) string {
	return strings.TrimSuffix(filepath.Base(dhcpSocket(cfg)), ".sock")
}

var dhcpRoutes = []route{
	{"IpamDriver.GetCapabilities", true, static(ipamCapabilities{RequiresMACAddress: true})},
	{"IpamDriver.GetDefaultAddressSpaces", true, static(addressSpaces{driver.DHCPAddressSpace, driver.DHCPAddressSpace})},
	{"IpamDriver.RequestPool", false, withResult(instanceOf, (*instance).requestDHCPPool)},
	{"IpamDriver.ReleasePool", false, withoutResult(ipamOf, (*ipam.IPAM).ReleasePool)},
	{"IpamDriver.RequestAddress", false, withResult(ipamOf, (*ipam.IPAM).RequestAddress)},
	{"IpamDriver.ReleaseAddress", false, withoutResult(ipamOf, (*ipam.IPAM).ReleaseAddress)},
}

// serveDHCPDriver serves the dhcpDriver protocol on l until ctx is canceled.
func (s *server) serveDHCPDriver(ctx context.Context, l net.Listener) error {
	handler := s.protocol(`{"Implements": ["IpamDriver"]}`, dhcpRoutes)
	if err := serveUntil(ctx, &http.Server{Handler: handler}, l); err != nil {
		return fmt.Errorf("serve %s socket: %w", dhcpDriverName(s.cfg), err)
	}

	return nil
}

func (n *instance) requestDHCPPool(ctx context.Context, req *docker.RequestPoolRequest) (*docker.RequestPoolResponse, error) {
	if value, set := req.Options["dhcp"]; set {
		if _, on := choice.Of(value, "on"); !on {
			return nil, fmt.Errorf("--ipam-opt dhcp=%s: the IPAM driver %s always uses DHCP; remove the option", value, dhcpDriverName(n.cfg))
		}
	}

	if req.Options == nil {
		req.Options = map[string]string{}
	}

	req.Options["dhcp"] = "on"

	return n.requestPool(ctx, req)
}
