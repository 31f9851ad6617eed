package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/doctor"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// checkFirewall refuses a first installation or an upgrade if the host's firewall needs a step before the containers of
// default overlays can use the host's gateway. The plugin repeats these checks, so a check that fails is only a warning.
func (s *setup) checkFirewall(ctx context.Context, current, target revision) error {
	if s.Kernel == nil || !target.hasOwnGateway() {
		return nil
	}

	find := s.findHeldNetworks
	if s.isNew {
		find = findMissingZone
	} else if current.hasOwnGateway() {
		return nil
	}

	var found []problem.Problem

	k, err := s.Kernel()
	if err == nil {
		defer k.Close()
		found, err = find(ctx, k)
	}
	if err != nil {
		s.say("Warning: the firewall was not checked: %v. Run isthmus status afterwards.", err)
	}

	var errs []error
	for _, p := range found {
		errs = append(errs, p)
	}

	return errors.Join(errs...)
}

// hasOwnGateway reports whether the plugin moves default overlays off docker_gwbridge. The version cannot show that, because
// builds between two releases have the version of the earlier release.
func (r revision) hasOwnGateway() bool {
	return bytes.Contains(r.Executable, []byte(problem.GatewayHeld))
}

// findMissingZone reports if firewalld would reject the outbound connections of containers.
func findMissingZone(ctx context.Context, k doctor.Kernel) ([]problem.Problem, error) {
	uplink, err := k.LinkTowards(ctx, netip.Addr{})
	if err != nil {
		return nil, nil // Without a default route, no outbound connection is lost.
	}

	// The addresses are examples. No packet is sent.
	outbound := kernel.Packet{In: kernel.OverlayBridge + "4096", Out: uplink.Name, Src: netip.MustParseAddr("10.32.0.2"), Dst: netip.MustParseAddr("198.51.100.1")}

	dropped, err := k.DroppedPackets(ctx, []kernel.Packet{outbound})
	if !slices.Contains(dropped, outbound) { // Only firewalld leaves the field Chain empty.
		return nil, err
	}

	return []problem.Problem{problem.New(problem.FirewalldForward, problem.Facts{Words: problem.Words{"from": outbound.In, "to": outbound.Out}})}, nil
}

// findHeldNetworks returns the obstacles for the default overlays of the installed plugin.
func (s *setup) findHeldNetworks(ctx context.Context, k doctor.Kernel) (found []problem.Problem, err error) {
	status, err := s.installed.status(ctx)
	if err != nil {
		return nil, err
	}

	networks, err := s.docker.Networks(ctx)
	if err != nil {
		return nil, err
	}

	for _, n := range status.Networks {
		if !isDefaultOverlay(n, networks) {
			continue
		}

		var subnets []netip.Prefix
		for _, pool := range n.Pools {
			subnets = append(subnets, pool.Prefix)
		}

		obstacles, err := k.GatewayObstacles(ctx, fmt.Sprint(kernel.OverlayBridge, n.VNI), subnets)
		if err != nil {
			return found, err
		}

		for _, p := range obstacles {
			isSameCommand := func(other problem.Problem) bool { return p.Run != "" && other.Run == p.Run }
			if p.Network = report.PoolsText(n.Pools); !slices.ContainsFunc(found, isSameCommand) {
				found = append(found, p)
			}
		}
	}

	return found, nil
}

// isDefaultOverlay reports whether an upgrade moves a network of release 0.9.0 off docker_gwbridge. Only Docker's options show
// whether the user has asked for that bridge.
func isDefaultOverlay(n driver.NetworkStatus, networks []engine.Network) bool {
	keepsBridge := func(d engine.Network) bool {
		_, overlaps := choice.Of(d.Options["overlap"], "on")
		return slices.Contains(n.Docker, d.ID) && (overlaps || d.Options["gateway"] != "")
	}

	usesBridge := n.Mode == "vxlan" && n.Gateway == "docker" && !n.Internal
	hasOtherAddresses := n.ARP == "flood" || n.Foreign || n.ExternalVXLAN != ""

	return usesBridge && !hasOtherAddresses && !slices.ContainsFunc(networks, keepsBridge)
}
