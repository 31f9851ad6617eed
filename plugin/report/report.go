// Package report has the requests and answers of the plugin's own API. Its only client is the command line, which prints
// the answers with --json.
package report

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam"
)

// Path is the beginning of all paths of the API.
const Path = "/isthmus/v1/"

// Status is the answer of isthmus status.
type Status struct {
	Version     string                 `json:"version"`
	Ready       bool                   `json:"ready"`
	Host        cluster.HostID         `json:"host,omitempty"`
	Name        string                 `json:"name"`
	Cluster     cluster.ID             `json:"cluster,omitempty"`
	HasKey      bool                   `json:"encrypted"` // what hosts tell each other is encrypted
	Underlay    Underlay               `json:"underlay"`
	Address     netip.AddrPort         `json:"address,omitzero"` // where other hosts reach this one
	VXLANPort   uint16                 `json:"vxlanPort"`
	Docker      bool                   `json:"docker"`             // the engine's socket was given
	EncryptsNew bool                   `json:"encrypts,omitempty"` // new networks, by the settings
	Ledger      ledger.Status          `json:"ledger"`
	Members     []cluster.Member       `json:"members"`
	Networks    []driver.NetworkStatus `json:"networks"`
	Endpoints   int                    `json:"endpoints"` // of this host
	Fast        driver.FastPackets     `json:"fast"`
	WireGuard   string                 `json:"wireguard,omitempty"` // see driver.Status
	Relayed     []driver.Relayed       `json:"relayed,omitempty"`   // see driver.Status
	Rotated     *KeyStatus             `json:"rotated,omitempty"`   // nil: the cluster's key is that of the users
	BGP         *bgp.Status            `json:"bgp,omitempty"`
	Notices     []string               `json:"notices,omitempty"` // possible mistakes that are not problems and do not affect the exit status
	Problems    []problem.Problem      `json:"problems"`
}

// RotateRequest asks for a new key of the cluster.
type RotateRequest struct {
	Keep time.Duration `json:"keep"` // how long the present one counts beside it
}

// Rotated is what came of it.
type Rotated struct {
	Until time.Time `json:"until"`          // to when hosts may return with the key before
	Away  []string  `json:"away,omitempty"` // hosts that have to
}

// KeyStatus says when the cluster's key was replaced last.
type KeyStatus struct {
	At    time.Time `json:"at"`
	Until time.Time `json:"until"` // to when the one before counts for hosts that were away
}

// Key is the cluster's secret; empty: it has none.
type Key struct {
	Key string `json:"key"`
}

// Underlay is the link and the address that tunnels use.
type Underlay struct {
	Link      string     `json:"link"`
	Addr      netip.Addr `json:"addr"`
	MTU       int        `json:"mtu"`
	Forwarded bool       `json:"forwarded,omitempty"` // a router has the address, and forwards what is for it
	// Router is that before a host to which nobody can connect, and Relays are the hosts by way of which others reach it.
	Router netip.Addr `json:"router,omitzero"`
	Relays []string   `json:"relays,omitempty"`
}

// Pool is an address pool of the cluster, with its leased blocks.
type Pool struct {
	Pool     cluster.PoolKey `json:"pool"`
	Name     string          `json:"name,omitempty"`
	Gateway  netip.Addr      `json:"gateway,omitzero"`
	Reserved []netip.Addr    `json:"reserved,omitempty"`
	Hosts    []string        `json:"hosts"`
	Blocks   []Block         `json:"blocks"`
	Used     []ipam.Use      `json:"used"`   // on this host
	Size     int             `json:"size"`   // addresses that endpoints can have
	Shares   []ipam.Share    `json:"shares"` // of each host
	Problem  string          `json:"problem,omitempty"`
	Alarms   []string        `json:"alarms,omitempty"`

	Conflicts []ipam.Conflict `json:"conflicts,omitempty"` // addresses that something else on the LAN answers for
	DHCP      []Lease         `json:"dhcp,omitempty"`      // addresses that this host has of the LAN's own server
}

// Block is a leased block. Used and Free are known only on its host.
type Block struct {
	Block    netip.Prefix   `json:"block"`
	Lease    uint64         `json:"lease"`
	Holder   cluster.HostID `json:"holder"`
	Host     string         `json:"host"`
	Here     bool           `json:"here,omitempty"`
	Used     int            `json:"used"`
	Free     int            `json:"free"`
	Draining bool           `json:"draining,omitempty"`
}

// Lease is an address from the DHCP server of a LAN.
type Lease struct {
	Pool    string     `json:"pool"`
	Addr    netip.Addr `json:"addr"`
	Name    string     `json:"name,omitempty"` // container, where the engine tells it
	Server  netip.Addr `json:"server"`
	Router  netip.Addr `json:"router,omitzero"`
	MTU     int        `json:"mtu,omitempty"`
	Expires time.Time  `json:"expires,omitzero"` // zero: never
	Lost    bool       `json:"lost,omitempty"`   // the server may give it to others
	Problem string     `json:"problem,omitempty"`

	RefusedMAC cluster.MAC `json:"refusedMAC,omitzero"` // the container's MAC, if the server refuses the address for it
}

// ForgetRequest names a network: a Docker network id or its beginning, a VNI
// or a pool.
type ForgetRequest struct {
	What string `json:"what"`
}

// Forgotten lists the pools that were removed with it.
type Forgotten struct {
	Pools []cluster.PoolKey `json:"pools"`
}

// ResetRequest asks to make this host a new one.
type ResetRequest struct {
	Force bool `json:"force"` // although containers are attached
}

// Reset lists what could not be given back to the cluster.
type Reset struct {
	Left []string `json:"left,omitempty"`
}

// RemoveRequest names the host to take out of the cluster: its name, its id, or
// the first eight digits of that.
type RemoveRequest struct {
	What  string `json:"what"`
	Dead  bool   `json:"dead"`            // it is off for good: what it had may be used by others at once
	Force bool   `json:"force,omitempty"` // although it shows a sign of life
}

// Rehearsed names the hosts that recover or restore would take for lost.
type Rehearsed struct {
	Lost []string `json:"lost"`
}

// Removed lists the blocks that the host had.
type Removed struct {
	Host       cluster.HostID  `json:"host"`
	Name       string          `json:"name"`
	Freed      []cluster.Lease `json:"freed"`
	Quarantine []cluster.Lease `json:"quarantine"` // kept until the host confirms, or --dead
}

// Left is empty: a host that left holds nothing.
type Left struct{}

// Adopted is the host that goes on on this machine.
type Adopted struct {
	Name string `json:"name"`
}

// MaxBackup bounds what restore reads.
const MaxBackup = 1 << 30

// String is the text with the network that it is about.
func (e Event) String() string {
	if strings.Contains(e.Text, e.Network) {
		return e.Text
	}
	return problem.WithNetwork(e.Network, e.Text)
}

// TraceRequest asks for the way of packets. From and To are as the user wrote them; without To, From is a published port.
type TraceRequest struct {
	From  string `json:"from"`
	To    string `json:"to,omitempty"`
	IPv6  bool   `json:"ipv6,omitempty"`
	Probe bool   `json:"probe,omitempty"` // send echoes beyond the first router, too
}

// Trace is the way of packets between two ends, from the first to the last hop. What comes back passes the same hops.
type Trace struct {
	From   TraceEnd          `json:"from"`
	To     TraceEnd          `json:"to"`
	Hops   []driver.TraceHop `json:"hops"`
	Echoes []TraceEcho       `json:"echoes"`
	First  int               `json:"first"` // hop that is wrong, the first of them; -1: none is
	Well   bool              `json:"well"`
	Code   problem.Code      `json:"code,omitempty"`  // of the first hop that is wrong, or of Cause
	Cause  string            `json:"cause,omitempty"` // why it is not, if no hop says so
	Remedy string            `json:"remedy,omitempty"`
}

// TraceEnd is one end.
type TraceEnd struct {
	Name string `json:"name,omitempty"`
	Addr string `json:"addr,omitempty"`
	Host string `json:"host,omitempty"` // by name; empty: it is outside of the cluster
}

// TraceEcho is a packet that was sent, and answered or not.
type TraceEcho struct {
	From   string  `json:"from"`
	To     string  `json:"to"`
	Size   int     `json:"size"`   // of the IP packet, in bytes
	Millis float64 `json:"millis"` // until the answer came; 0: none came
}

// PoolsText lists pools for people.
func PoolsText(pools []cluster.PoolKey) string {
	var out []string
	for _, p := range pools {
		out = append(out, strings.ReplaceAll(p.String(), " in space ", "@"))
	}
	return strings.Join(out, ",")
}

// DockerText lists ids as docker network ls does.
func DockerText(ids []string) string {
	var out []string
	for _, id := range ids {
		out = append(out, id[:min(12, len(id))])
	}
	return strings.Join(out, ",")
}

// TimeText returns "" for the zero time.
func TimeText(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format("2006-01-02T15:04:05Z")
}

// List makes JSON say [] and not null.
func List[T any](s []T) []T {
	if s == nil {
		return []T{}
	}
	return s
}

// Pools joins what the cluster agreed about with what this host uses.
func Pools(r *cluster.Registry, here []ipam.PoolStatus, self cluster.HostID) []Pool {
	own := map[cluster.PoolKey]ipam.PoolStatus{}
	keys := []cluster.PoolKey{}
	for _, p := range here {
		own[p.Pool] = p
		keys = append(keys, p.Pool)
	}
	for key := range r.Pools {
		keys = append(keys, key)
	}
	out := []Pool{}
	for _, key := range cluster.PoolSet(keys) {
		pool, mine := r.Pools[key], own[key]
		p := Pool{
			Pool: key, Name: pool.Name, Gateway: pool.Gateway, Reserved: pool.Reserved,
			Hosts: []string{}, Blocks: []Block{}, Used: List(mine.Used), Problem: mine.Problem,
			Size: mine.Size, Shares: List(mine.Shares), Alarms: mine.Alarms, Conflicts: mine.Conflicts,
		}
		for _, h := range pool.Holders {
			p.Hosts = append(p.Hosts, r.HostName(h))
		}
		for _, l := range r.LeasesOf(key, "") {
			b := Block{Block: l.Block, Lease: l.ID, Holder: l.Holder, Host: r.HostName(l.Holder), Here: l.Holder == self}
			if i := slices.IndexFunc(mine.Blocks, func(s ipam.BlockStatus) bool { return s.Lease == l.ID }); i >= 0 {
				b.Used, b.Free, b.Draining = mine.Blocks[i].Used, mine.Blocks[i].Free, mine.Blocks[i].Draining
			}
			p.Blocks = append(p.Blocks, b)
		}
		out = append(out, p)
	}
	return out
}

// Leases lists the leases by pool and address, with who uses them.
func Leases(leases []dhcp.Status, used func(cluster.PoolKey) []ipam.Use) []Lease {
	var out []Lease
	for _, s := range leases {
		if s.Idle && s.Lost { // It is only remembered.
			continue
		}
		r := Lease{
			Pool: s.Key.Group, Addr: s.Key.Addr, Name: s.Lease.Hostname, Server: s.Lease.Server, Router: s.Lease.Router, MTU: s.Lease.MTU,
			Expires: s.Lease.Expires, Lost: s.Lost, Problem: s.Problem,
		}
		if s.Idle {
			r.Name = ""
		}
		if s.MACRefused {
			r.RefusedMAC = s.Lease.UserMAC
		}
		var pool cluster.PoolKey
		if pool.UnmarshalText([]byte(s.Key.Group)) == nil {
			r.Pool = pool.String()
			for _, u := range used(pool) {
				if u.Addr == s.Key.Addr && (r.Name == "" || u.Name == ipam.HostName) {
					r.Name = u.Name
				}
			}
		}
		out = append(out, r)
	}
	return out
}

// ReplacedHosts lists the earlier identities of this host, which was installed again without its state. They keep their
// leases until the user says that none of their containers runs.
func ReplacedHosts(r *cluster.Registry, self cluster.HostID) []problem.Problem {
	var out []problem.Problem
	for _, h := range r.Hosts {
		if h.Replaced != self || h.Tombstone {
			continue
		}
		blocks := len(slices.Collect(r.Leases.OfHost(h.ID)))
		if blocks == 0 {
			continue // it was reset in order
		}
		out = append(out, problem.New(problem.FormerSelf, problem.Facts{Subject: h.Name, Words: problem.Words{"blocks": blocks}}))
	}
	slices.SortFunc(out, func(a, b problem.Problem) int { return cmp.Compare(a.Subject, b.Subject) })
	return out
}

// Namesakes lists the names that more than one member has now. The cluster goes on with the former name of the one that
// changed its own.
func Namesakes(r *cluster.Registry, members []cluster.Member) []problem.Problem {
	at, names := map[cluster.HostID]netip.AddrPort{}, map[string]bool{}
	for _, m := range members {
		if at[m.ID] = m.Address; m.Info.Name != r.Hosts[m.ID].Name { // no two are called so in the registry
			names[m.Info.Name] = true
		}
	}
	var out []problem.Problem
	for _, name := range slices.Sorted(maps.Keys(names)) {
		var hosts []string
		for _, h := range r.HostsCalledNow(name, members) {
			if !h.Tombstone {
				hosts = append(hosts, fmt.Sprintf("%s (%s)", h.ID.Short(), cmp.Or(at[h.ID], h.Address).Addr()))
			}
		}
		if len(hosts) > 1 {
			out = append(out, problem.New(problem.NameTwice, problem.Facts{Subject: name, Seen: strings.Join(hosts, ", ")}))
		}
	}
	return out
}

// PoolProblems lists what is wrong with the addresses of a pool.
func PoolProblems(p ipam.PoolStatus) []problem.Problem {
	out := slices.Clone(p.Problems)
	for _, c := range p.Conflicts {
		out = append(out, problem.New(problem.AddressOnLAN, problem.Facts{Address: c.Addr.String(), Seen: fmt.Sprint(c.Holder)}))
	}
	return out
}

// LeaseProblems lists DHCP leases that are lost or not renewed.
func LeaseProblems(leases []Lease) (out []problem.Problem) {
	for _, l := range leases {
		who, container, how := "container "+l.Name, l.Name, "restart container "+l.Name
		switch l.Name {
		case "":
			who, how = "a container", "restart the container that has "+l.Addr.String()
		case ipam.HostName:
			who, container, how = l.Name, "", "remove the network from this host and create it again"
		}
		until := "indefinitely"
		if !l.Expires.IsZero() {
			until = "until " + TimeText(l.Expires)
		}
		switch {
		case l.Lost:
			out = append(out, problem.New(problem.DHCPLost, problem.Facts{
				Container: container, Address: l.Addr.String(), Seen: cmp.Or(l.Problem, "the lease expired"), Words: problem.Words{"who": who, "server": l.Server, "how": how},
			}))
		case l.Problem != "":
			out = append(out, problem.New(problem.DHCPLate, problem.Facts{
				Container: container, Address: l.Addr.String(), Seen: l.Problem, Words: problem.Words{"who": who, "server": l.Server, "until": until},
			}))
		case !l.RefusedMAC.IsZero():
			out = append(out, problem.New(problem.DHCPMACRefused, problem.Facts{
				Container: container, Address: l.Addr.String(), Words: problem.Words{"who": who, "server": l.Server, "mac": l.RefusedMAC},
			}))
		}
	}
	return out
}
