package driver

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Keys of Docker's own options.
const (
	genericKey  = intent.DockerPrefix + "generic"
	internalKey = intent.DockerPrefix + "internal"
)

// givenOptions returns the options that the user has set with -o.
func givenOptions(r *network.CreateNetworkRequest) map[string]string {
	texts := map[string]string{}
	switch generic := r.Options[genericKey].(type) {
	case map[string]any:
		for k, v := range generic {
			texts[k] = fmt.Sprint(v)
		}
	case map[string]string:
		texts = generic
	}

	return texts
}

// parseNetwork converts a request to a Network that is not yet registered in the cluster state.
func (d *Driver) parseNetwork(r *network.CreateNetworkRequest) (intent.Network, error) {
	n := intent.Network{ID: r.NetworkID, HasKnownGateway: true}
	if n.ID == "" {
		return n, errors.New("the request has no network ID")
	}

	texts := givenOptions(r)
	input := d.planInput()
	own := input.HostName(d.cfg.Host)

	var err error
	if n.Options, err = intent.ParseOptions(texts, own); err != nil {
		return n, err
	}

	if key := "parent." + own; texts[key] != "" {
		if err := input.CheckHostName(key, own); err != nil {
			return n, err
		}
	}

	n.Options.Internal, _ = r.Options[internalKey].(bool)
	n.HasLocalGateway = n.Options.IsDefaultOverlay() // withLocalGateway may revise this.

	for _, data := range slices.Concat(r.IPv4Data, r.IPv6Data) {
		if err := d.parsePool(&n, data); err != nil {
			return n, err
		}
	}

	if len(n.Pools) == 0 {
		return n, fmt.Errorf("the network has no subnet; add --ipam-driver %s", d.cfg.Name)
	}

	n.Pools = cluster.PoolSet(n.Pools)
	slices.SortFunc(n.Gateways, netip.Addr.Compare)

	return n, n.CheckVPN(auxiliaryAddrs(r.IPv4Data))
}

// parsePool adds a subnet to the network. It also adds the subnet's gateway, unless the network uses docker_gwbridge
// instead.
func (d *Driver) parsePool(n *intent.Network, data *network.IPAMData) error {
	prefix, err := netip.ParsePrefix(data.Pool)
	ours := data.AddressSpace == AddressSpace || data.AddressSpace == DHCPAddressSpace
	switch {
	case err != nil:
		return fmt.Errorf("parse pool: %w", err)
	case prefix.Bits() == 0:
		return fmt.Errorf("the network has no subnet; add --ipam-driver %s", d.cfg.Name)
	case data.AddressSpace == DHCPAddressSpace && (n.Options.Mode == intent.ModeIPvlan || n.Options.MacvlanMode == "passthru"):
		return fmt.Errorf("--ipam-driver %s makes Docker assign a MAC address to each container, but containers in this mode use the MAC address of the parent interface; use --ipam-driver %s --ipam-opt dhcp=on", DHCPAddressSpace, d.cfg.Name)
	case ours && n.Options.Foreign:
		return errors.New("option ipam=foreign is set, but the IPAM driver is isthmus; omit the option, or choose another --ipam-driver")
	case !ours && !n.Options.Foreign:
		return fmt.Errorf("addresses in %s come from another IPAM driver, which does not know which addresses other hosts use; add --ipam-driver %s (or add -o ipam=foreign and make sure that no two hosts use the same address)", prefix, d.cfg.Name)
	}

	if err := n.Options.CheckSubnet(prefix.Masked()); err != nil {
		return err
	}

	n.Pools = append(n.Pools, cluster.PoolKey{Space: n.Options.Space, Prefix: prefix.Masked()})

	if err := checkAuxiliary(n.Options.Services, data.AuxAddresses); err != nil {
		return err
	}

	text, _, _ := strings.Cut(data.Gateway, "/")
	isUnused := intent.KindOf(n.Options.Mode) == intent.Overlay && !intent.IsHostGateway(n.Options.Gateway) && !n.HasLocalGateway
	if text == "" || isUnused {
		return nil
	}

	gateway, err := netip.ParseAddr(text)
	if err != nil {
		return fmt.Errorf("parse gateway: %w", err)
	}

	if gateway != prefix.Masked().Addr() { // Docker sends the subnet address if there is no gateway
		n.Gateways = append(n.Gateways, gateway)
	}

	return nil
}
