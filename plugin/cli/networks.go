package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/vip"
	"github.com/isthmus-net/isthmus/plugin/report"
)

func networksCommand(c *console) *cobra.Command {
	list := func(cmd *cobra.Command, _ []string) error {
		return getAndShow(cmd, c, "networks", renderNetworkDetails, func(ns []driver.NetworkStatus) bool {
			return !slices.ContainsFunc(ns, func(n driver.NetworkStatus) bool { return len(n.Problems) > 0 })
		})
	}
	networks := &cobra.Command{Use: "networks [COMMAND]", Short: "List the networks of this host", Example: "isthmus networks", RunE: list}
	networks.AddCommand(
		&cobra.Command{Use: "list", Aliases: []string{"ls"}, Short: "List the networks of this host", Hidden: true, RunE: list},
		updateCommand(c),
		exportCommand(c),
		&cobra.Command{
			Use: "forget NETWORK", Short: "Remove a network that Docker no longer has", Example: "isthmus networks forget 10.32.0.0/16",
			Long: "Remove a network that Docker no longer has, and release its addresses.\n" +
				"NETWORK is the network's subnet, its VNI, or its Docker ID or a prefix of that ID.\n" +
				"A network with everywhere=on that no host can create is removed from the cluster.",
			ValidArgsFunction: fromPlugin(c, "ipam", heldSubnets),
			RunE: func(cmd *cobra.Command, args []string) error {
				return postAndShow(cmd, c, "networks/forget", report.ForgetRequest{What: args[0]}, renderForget)
			},
		},
	)
	return networks
}

func endpointsCommand(c *console) *cobra.Command {
	return &cobra.Command{Use: "endpoints", Short: "List the endpoints of these networks on all hosts", Example: "isthmus endpoints | grep web", RunE: func(cmd *cobra.Command, _ []string) error {
		return getAndShow(cmd, c, "endpoints", renderEndpoints, func([]driver.EndpointStatus) bool { return true })
	}}
}

// These limits keep the output for a large cluster readable on a terminal. Other output is always complete.
const (
	maxWrappedHosts = 3  // host names in a row of a table that must be wrapped
	maxRoutes       = 16 // routes of one network
)

// renderNetworks prints the network table. If the table is too wide for the terminal, it shows the number of hosts in
// place of a long list of names.
func renderNetworks(w io.Writer, networks []driver.NetworkStatus) {
	const head = "NETWORK MODE VIA ATTACH MTU GATEWAY HOSTS LOCAL+REMOTE NAME"

	var rows [][]string
	for _, n := range networks {
		rows = append(rows, networkRow(n, strings.Join(n.Hosts, ",")))
	}

	if tableWraps(w, head, rows) {
		for i, n := range networks {
			if len(n.Hosts) > maxWrappedHosts {
				rows[i] = networkRow(n, fmt.Sprint(len(n.Hosts)))
			}
		}
	}

	table(w, "No networks.", head, rows)
}

func networkRow(n driver.NetworkStatus, hosts string) []string {
	return []string{
		report.PoolsText(n.Pools), n.Mode, viaText(n), n.Attach, fmt.Sprint(n.MTU), n.Gateway,
		hosts, fmt.Sprintf("%d+%d", n.Local, n.Remote), networkNames(n),
	}
}

// networkNames returns the Docker names of a network. If a name is unknown, it uses the short ID, as in docker network
// ls.
func networkNames(n driver.NetworkStatus) string {
	var out []string
	for _, id := range n.Docker {
		out = append(out, cmp.Or(n.Names[id], cluster.ShortID(id)))
	}
	return strings.Join(out, ",")
}

func isEncrypted(n driver.NetworkStatus) bool { return n.Encrypt != "off" && n.Encrypt != "" }

// encryptedText describes in which networks container traffic is encrypted.
func encryptedText(networks []driver.NetworkStatus) string {
	var encrypted, readable []string
	for _, n := range networks {
		name := cmp.Or(printable(networkNames(n)), report.PoolsText(n.Pools))
		if isEncrypted(n) {
			encrypted = append(encrypted, name)
		} else {
			readable = append(readable, name)
		}
	}
	switch {
	case len(encrypted) == 0:
		return "off"
	case len(readable) == 0:
		return "on"
	}
	return fmt.Sprintf("on in %s, off in %s", cluster.FormatList(encrypted), cluster.FormatList(readable))
}

// viaText returns the VIA column of a network: its VNI, its fallback tunnel or its parent interface. The VLAN is added
// if the parent's name does not already contain it.
func viaText(n driver.NetworkStatus) string {
	switch {
	case isEncrypted(n) && n.VNI != 0:
		return fmt.Sprintf("VNI %d, encrypted", n.VNI)
	case isEncrypted(n):
		return "encrypted"
	case n.Mode == "host-gw":
		return "fallback " + n.Fallback
	case n.ExternalVXLAN != "":
		return n.ExternalVXLAN
	case n.VNI != 0:
		return fmt.Sprintf("VNI %d", n.VNI)
	case n.VLAN != "" && !strings.HasSuffix(n.Parent, "."+n.VLAN):
		return fmt.Sprintf("%s, VLAN %s", n.Parent, n.VLAN)
	case n.Parent == "":
		return "this host"
	}
	return n.Parent
}

// pathText describes how this host reaches an address block of another host.
func pathText(w driver.PathStatus) string {
	if w.By == "native" {
		return fmt.Sprintf("native via %s dev %s", w.Via, w.Dev)
	}
	if w.Why == "" {
		return "via " + w.By
	}
	return fmt.Sprintf("via %s, because %s", w.By, w.Why)
}

// renderNetworkDetails prints the network table, followed by notes on encryption, this host's addresses, external
// VTEPs, networks with several names, services, readers of labels, paths to other hosts, and problems.
func renderNetworkDetails(w io.Writer, networks []driver.NetworkStatus) {
	renderNetworks(w, networks)
	if len(networks) > 0 {
		paragraph(w, "", "Encryption of container traffic is %s.", encryptedText(networks))
	}
	for _, n := range networks {
		if len(n.Host) > 0 {
			paragraph(w, "", "This host has %s in %s.", addrsText(n.Host), report.PoolsText(n.Pools))
		}
		if n.ExternalVXLAN != "" {
			paragraph(w, "", "Network %s may include external VTEPs. Any device that sends to its VXLAN can reach its containers.", report.PoolsText(n.Pools))
		}
		if defaults := (policy.Lists{From: n.AllowFrom, To: n.AllowTo}); !defaults.IsZero() {
			paragraph(w, "", "The default network policy in %s is %s.", report.PoolsText(n.Pools), defaults.Text())
		}
		if n.Inbound != "" && n.Inbound != "published" { // The default needs no note.
			paragraph(w, "", "Network %s has inbound=%s on this host.", report.PoolsText(n.Pools), n.Inbound)
		}
		if len(n.Options) > 0 {
			paragraph(w, "", "The current options of %s are %s.", printable(networkNames(n)), report.OptionsText(n.Options))
		}
		if len(n.Docker) > 1 {
			paragraph(w, "", "The Docker networks %s are the same network, %s. Connect a container to only one of them.", networkNames(n), report.PoolsText(n.Pools))
		}
	}
	for _, n := range networks {
		renderServices(w, n)
		renderReaders(w, n)
	}
	for _, n := range networks {
		renderRoutes(w, n)
	}
	for _, n := range networks {
		renderProblems(w, n.Problems, networks)
	}
}

// renderServices prints the service addresses of a network. A terminal shows only the first backends.
func renderServices(w io.Writer, n driver.NetworkStatus) {
	for _, s := range n.Services {
		paragraph(w, "", "Service %s has %s. Backends: %s.", s.Name, addrsText(s.Addrs), cmp.Or(backendsText(w, s.Backends), "none"))

		if len(s.Omitted) > 0 {
			paragraph(w, "", "Service %s sends no new connections to %s.", s.Name, backendsText(w, s.Omitted))
		}
	}
}

func backendsText(w io.Writer, backends []vip.Backend) string {
	var texts []string
	for _, b := range backends {
		texts = append(texts, printable(b.Text(cmp.Or(b.IPv4, b.IPv6))))
	}

	if columns(w) > 0 {
		return cluster.FormatList(texts)
	}

	return strings.Join(texts, ", ")
}

// renderReaders prints who may read the labels in a network.
func renderReaders(w io.Writer, n driver.NetworkStatus) {
	for _, r := range n.Readers {
		noun := "containers"
		if r.Sees == 1 {
			noun = "container"
		}

		paragraph(w, "", "Reader %s sees %d %s in %s, with the label prefixes %s. Containers with that name: %s.",
			r.Name, r.Sees, noun, report.PoolsText(n.Pools), r.Prefixes, cmp.Or(printable(cluster.FormatList(r.Containers)), "none"))
	}
}

// renderRoutes prints how this host reaches the blocks of other hosts. A terminal shows at most maxRoutes of them.
func renderRoutes(w io.Writer, n driver.NetworkStatus) {
	shown := n.Paths
	if columns(w) > 0 && len(shown) > maxRoutes {
		shown = tunnelsFirst(shown)[:maxRoutes]
	}

	for _, path := range shown {
		paragraph(w, "", "%s on %s: %s.", path.Block, path.Host, pathText(path))
	}

	if len(shown) < len(n.Paths) {
		paragraph(w, "", "Showing %d of %d routes in %s. To list all, run `isthmus networks | cat`.", len(shown), len(n.Paths), report.PoolsText(n.Pools))
	}
}

// tunnelsFirst returns the paths through a tunnel, followed by the direct paths.
func tunnelsFirst(paths []driver.PathStatus) []driver.PathStatus {
	var tunneled, direct []driver.PathStatus
	for _, path := range paths {
		if path.By == "native" {
			direct = append(direct, path)
		} else {
			tunneled = append(tunneled, path)
		}
	}
	return append(tunneled, direct...)
}

func renderForget(w io.Writer, r report.ForgetResult) {
	fmt.Fprintln(w, "The network was removed from isthmus.")
	if len(r.Pools) > 0 {
		fmt.Fprintf(w, "This host's addresses in %s were released.\n", report.PoolsText(r.Pools))
	}
}

func renderEndpoints(w io.Writer, endpoints []driver.EndpointStatus) {
	endpoints = slices.SortedStableFunc(slices.Values(endpoints), func(a, b driver.EndpointStatus) int {
		return cmp.Or(cmp.Compare(a.Network, b.Network), cmp.Compare(a.Host, b.Host), cmp.Compare(a.Name, b.Name), a.IPv4.Compare(b.IPv4), a.IPv6.Compare(b.IPv6))
	})
	var rows [][]string
	for _, e := range endpoints {
		var addrs []string
		if e.IPv4.IsValid() {
			addrs = append(addrs, e.IPv4.String())
		}
		if e.IPv6.IsValid() {
			addrs = append(addrs, e.IPv6.String())
		}
		rows = append(rows, []string{
			strings.Join(addrs, ","), e.MAC.String(), e.Host, e.VTEP.String(), stateText(e), e.Name, e.Network, cluster.ShortID(e.ID),
		})
	}
	table(w, "No endpoints.", "ADDRESS MAC HOST VTEP STATE NAME NETWORK ENDPOINT", rows)
	for _, e := range endpoints {
		var ports []string
		for _, p := range e.Ports {
			ports = append(ports, p.String())
		}
		if len(ports) > 0 {
			paragraph(w, "", "%s publishes %s.", cmp.Or(e.Name, e.Ports[0].Container.Addr().String()), strings.Join(ports, ", "))
		}
	}
	renderPolicies(w, endpoints, time.Now())
}

// stateText gives a running container the same state on all hosts. The state of a remote endpoint is that of its host.
func stateText(e driver.EndpointStatus) string {
	if e.State == string(cluster.Alive) {
		return "joined"
	}

	return e.State
}

// renderPolicies prints the lists of each local endpoint that has any, and the connections that they denied most recently.
func renderPolicies(w io.Writer, endpoints []driver.EndpointStatus, now time.Time) {
	const mostDenials = 5
	for _, e := range endpoints {
		if e.Policy == nil {
			continue
		}
		fmt.Fprintln(w)
		paragraph(w, "", "Network policy of %s in %s:", printable(cmp.Or(e.Name, cluster.ShortID(e.ID))), e.Network)
		line := func(label, text string) { paragraph(w, fmt.Sprintf("  %-10s  ", label), "%s", printable(text)) }
		line(string(policy.From), cmp.Or(string(e.Policy.From), "(not set)"))
		line(string(policy.To), cmp.Or(string(e.Policy.To), "(not set)"))
		if len(e.Policy.Unmatched) > 0 {
			line("unmatched", "no running container in this network is named "+strings.Join(e.Policy.Unmatched, " or "))
		}
		for _, d := range e.Policy.Denied[:min(len(e.Policy.Denied), mostDenials)] {
			line("denied", fmt.Sprintf("%s, %s ago", denialText(d, endpoints), max(0, now.Sub(d.Last)).Round(time.Second)))
		}
		if more := len(e.Policy.Denied) - mostDenials; more > 0 {
			line("denied", fmt.Sprintf("%d more; see isthmus endpoints --json", more))
		}
	}
}

// denialText describes a denied connection. It names the peer if the peer is a known container.
func denialText(d policy.Denial, endpoints []driver.EndpointStatus) string {
	peer, service := d.Peer.String(), d.Protocol
	for _, e := range endpoints {
		if d.Endpoint != "" && e.ID == d.Endpoint && e.Name != "" {
			peer = fmt.Sprintf("%s (%s)", e.Name, d.Peer)
		}
	}
	if d.Port != 0 {
		service += fmt.Sprint(" ", d.Port)
	}
	if d.Direction == policy.From {
		return service + " from " + peer
	}
	return service + " to " + peer
}

func ipamCommand(c *console) *cobra.Command {
	unhealthy := func(p report.Pool) bool {
		lost := slices.ContainsFunc(p.DHCP, func(l report.Lease) bool { return l.Lost || l.Problem != "" })
		return p.Problem != "" || len(p.Alarms)+len(p.Conflicts) > 0 || lost
	}
	pools := &cobra.Command{
		Use: "ipam [COMMAND]", Short: "Show address pools, their blocks and free addresses", Example: "isthmus ipam",
		Long: "Show the address pools, which host leases each block, and how many addresses are used and free.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return getAndShow(cmd, c, "ipam", renderPools, func(ps []report.Pool) bool { return !slices.ContainsFunc(ps, unhealthy) })
		},
	}
	pools.AddCommand(releaseCommand(c))

	return pools
}

func renderPools(w io.Writer, pools []report.Pool) {
	if len(pools) == 0 {
		fmt.Fprintln(w, "No address pools.")
	}
	for i, p := range pools {
		if i > 0 {
			fmt.Fprintln(w)
		}
		fmt.Fprint(w, report.PoolsText([]cluster.PoolKey{p.Pool}))
		if p.Name != "" {
			fmt.Fprintf(w, ", name %s", p.Name)
		}
		if p.Gateway.IsValid() {
			fmt.Fprintf(w, ", gateway %s", p.Gateway)
		}
		if len(p.Hosts) > 0 {
			fmt.Fprintf(w, ", on %s", strings.Join(p.Hosts, ","))
		}
		fmt.Fprintln(w)
		var rows [][]string
		for _, b := range p.Blocks {
			used, free, state := "", "", "leased"
			if b.Here {
				used, free = fmt.Sprint(b.Used), fmt.Sprint(b.Free)
			}
			if b.Draining {
				state = "releasing"
			}
			rows = append(rows, []string{b.Block.String(), b.Host, used, free, state})
		}
		table(w, "No blocks are leased.", "BLOCK HOST USED FREE STATE", rows)
		if shares := sharesText(p); shares != "" {
			fmt.Fprintf(w, "Addresses per host: %s\n", shares)
		}
		if len(p.DHCP) > 0 {
			fmt.Fprintln(w, "Leases from the LAN's DHCP server:")
			renderLeases(w, p.DHCP)
		}
		for _, c := range p.Conflicts {
			fmt.Fprintf(w, "  - %s is in use on the LAN by %s, so this host does not assign it.\n", c.Addr, c.Holder)
		}
		for _, bad := range append([]string{p.Problem}, p.Alarms...) {
			if bad != "" {
				fmt.Fprintf(w, "  - %s\n", bad)
			}
		}
	}
}

func renderLeases(w io.Writer, leases []report.Lease) {
	var rows [][]string
	for _, l := range leases {
		expires := report.TimeText(l.Expires)
		switch {
		case l.Lost:
			expires = "expired"
		case expires == "":
			expires = "never"
		}
		router := ""
		if l.Router.IsValid() {
			router = l.Router.String()
		}
		rows = append(rows, []string{l.Addr.String(), l.Name, l.Server.String(), router, expires, l.Problem})
	}
	table(w, "No leases.", "ADDRESS NAME SERVER ROUTER EXPIRES PROBLEM", rows)
}

// sharesText describes how many addresses of a pool each host holds.
func sharesText(p report.Pool) string {
	var out []string
	for _, s := range p.Shares {
		text := fmt.Sprintf("%s %d", s.Name, s.Addresses)
		if p.Size > 0 {
			text += fmt.Sprintf(" (%d %%)", 100*s.Addresses/p.Size)
		}
		if s.Forgotten {
			text += " in quarantine"
		}
		out = append(out, text)
	}
	return strings.Join(out, ", ")
}
