package bgp

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net/netip"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/osrg/gobgp/v4/api"
	"github.com/osrg/gobgp/v4/pkg/apiutil"
	"github.com/osrg/gobgp/v4/pkg/packet/bgp"
)

var (
	addr   = netip.MustParseAddr
	prefix = netip.MustParsePrefix
)

var byValue = cmpopts.EquateComparable(netip.Addr{}, netip.AddrPort{}, netip.Prefix{})

func TestParse(t *testing.T) {
	plain := func(change func(*Config)) Config {
		c := Config{
			AS: 65001, Peers: []Peer{{Addr: addr("10.0.0.1"), AS: 65000, Port: 179}},
			Hold: 90 * time.Second, Restart: 120 * time.Second, ImportMax: 1000, ReceiveMax: 100_000,
		}
		change(&c)
		return c
	}
	for _, tt := range []struct {
		name string
		in   Settings
		want Config
	}{
		{"nothing", Settings{}, Config{}},
		{"blank", Settings{Peers: " "}, Config{}},
		{"switched off", Settings{AS: "65001", BFD: "on"}, Config{}},
		{"defaults", Settings{AS: "65001", Peers: "10.0.0.1 as=65000"}, plain(func(*Config) {})},
		{"all", Settings{
			AS: "4200000001", RouterID: "10.0.0.7", Listen: "0.0.0.0:179", Hold: "9s", GracefulRestart: "60s",
			Peers:       "10.0.0.1 as=65000 port=1790 source=10.0.0.7, fe80::1%eth1 as=65000,eth2 as=65002, 2001:db8::1 as=4200000001",
			Communities: "65001:100, no-export,4200000001:1:2", Import: "0.0.0.0/0, 10.0.0.0/8+, fd00::/8+", ImportMax: "20",
		}, Config{
			AS: 4200000001, RouterID: addr("10.0.0.7"), Listen: netip.MustParseAddrPort("0.0.0.0:179"),
			Peers: []Peer{
				{Addr: addr("10.0.0.1"), AS: 65000, Port: 1790, Source: addr("10.0.0.7")},
				{Addr: addr("fe80::1%eth1"), AS: 65000, Port: 179},
				{Interface: "eth2", AS: 65002, Port: 179},
				{Addr: addr("2001:db8::1"), AS: 4200000001, Port: 179},
			},
			Communities: []uint32{65001<<16 | 100, 0xffffff01}, Large: []LargeCommunity{{4200000001, 1, 2}},
			Hold: 9 * time.Second, Restart: time.Minute,
			Import:    []Match{{prefix("0.0.0.0/0"), false}, {prefix("10.0.0.0/8"), true}, {prefix("fd00::/8"), true}},
			ImportMax: 20, ReceiveMax: 100_000,
		}},
		{"BFD turns graceful restart off", Settings{AS: "65001", Peers: "10.0.0.1 as=65000", BFD: "on"},
			plain(func(c *Config) { c.BFD, c.Restart = true, 0 })},
		{"both off", Settings{AS: "65001", Peers: "10.0.0.1 as=65000", BFD: "no", GracefulRestart: "false", Listen: "Off", TTLSecurity: "off"},
			plain(func(c *Config) { c.Restart = 0 })},
		{"TTL security", Settings{AS: "65001", Peers: "10.0.0.1 as=65000", TTLSecurity: "on"},
			plain(func(c *Config) { c.Peers[0].TTLSecurity = true })},
		{"multihop", Settings{AS: "65001", Peers: "10.0.0.1 as=65000 multihop=3"},
			plain(func(c *Config) { c.Peers[0].Multihop = 3 })},
		{"one password", Settings{AS: "65001", Peers: "10.0.0.1 as=65000", Passwords: "hunter2\n"},
			plain(func(c *Config) { c.Peers[0].Password = "hunter2" })},
		{"a password per router", Settings{AS: "65001", Peers: "10.0.0.1 as=65000, eth1 as=65000", Passwords: "eth1 second\n\n10.0.0.1  first\n"},
			plain(func(c *Config) {
				c.Peers[0].Password = "first"
				c.Peers = append(c.Peers, Peer{Interface: "eth1", AS: 65000, Port: 179, Password: "second"})
			})},
		{"one password with a comment and =", Settings{AS: "AS65001", Peers: "10.0.0.1 AS=65000", Passwords: "\nhunter2=x # of all\n", Hold: "90", GracefulRestart: "120"},
			plain(func(c *Config) { c.Peers[0].Password = "hunter2=x" })},
		{"one router as in a settings file", Settings{AS: "65001", Peers: "10.0.0.1 as=65000", Passwords: "10.0.0.1=hunter2"},
			plain(func(c *Config) { c.Peers[0].Password = "hunter2" })},
		{"routers as in a settings file", Settings{AS: "65001", Peers: "10.0.0.1 as=65000, eth1 as=65000, eth2 as=65000", Passwords: "eth1 = second\n10.0.0.1=#1=\neth2 =x #third\n"},
			plain(func(c *Config) {
				c.Peers[0].Password = "#1="
				c.Peers = append(c.Peers, Peer{Interface: "eth1", AS: 65000, Port: 179, Password: "second"}, Peer{Interface: "eth2", AS: 65000, Port: 179, Password: "=x"})
			})},
	} {
		t.Run(tt.name, func(t *testing.T) {
			got, err := Parse(tt.in)
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(tt.want, got, byValue); diff != "" {
				t.Error(diff)
			}
		})
	}
}

func TestParseRefuses(t *testing.T) {
	const secret = "correct-horse-battery"
	for _, tt := range []struct {
		name string
		in   Settings
		want []string
	}{
		{"no AS", Settings{Peers: "10.0.0.1 as=65000"}, []string{`read BGP_AS: "" is not a valid AS number`}},
		{"AS trans", Settings{AS: "23456", Peers: "10.0.0.1 as=0"}, []string{`read BGP_AS: "23456"`, `10.0.0.1: as: "0" is not`}},
		{"no AS of a router", Settings{AS: "1", Peers: "10.0.0.1"}, []string{"10.0.0.1: the AS number is missing; write 10.0.0.1 as=NUMBER"}},
		{"two lines at once", Settings{AS: "1", Peers: "10.0.0.1 as=2", Hold: "2s", ImportMax: "0"},
			[]string{`read BGP_HOLD: "2s" is not a duration in whole seconds from 3s`, `read BGP_IMPORT_MAX: "0" is not a number from 1 to 10000`}},
		{"odd time", Settings{AS: "1", Peers: "10.0.0.1 as=2", Hold: "3500ms"}, []string{"whole seconds"}},
		{"router twice", Settings{AS: "1", Peers: "10.0.0.1 as=2,10.0.0.1 as=3"}, []string{"10.0.0.1 is listed twice"}},
		{"trailing comma", Settings{AS: "1", Peers: "10.0.0.1 as=2,"}, []string{"missing between two commas"}},
		{"space for a comma", Settings{AS: "1", Peers: "10.0.0.1 as=2 10.0.0.2"}, []string{`"10.0.0.2" is not KEY=VALUE; separate routers with commas`}},
		{"empty value", Settings{AS: "1", Peers: "10.0.0.1 as=2 port="}, []string{`"port=" is not KEY=VALUE`}},
		{"unknown key", Settings{AS: "1", Peers: "10.0.0.1 as=2 ttl=3"}, []string{`unknown key "ttl"; valid keys are as, port, source, multihop`}},
		{"port", Settings{AS: "1", Peers: "10.0.0.1 as=2 port=70000"}, []string{`port: "70000" is not a number from 1 to 65535`}},
		{"link-local without a link", Settings{AS: "1", Peers: "fe80::1 as=2"}, []string{"needs an interface; write it as fe80::1%eth0"}},
		{"no router's address", Settings{AS: "1", Peers: "224.0.0.5 as=2"}, []string{"not a valid router address"}},
		{"neither", Settings{AS: "1", Peers: "10.0.0.300 as=2"}, []string{"neither an address nor an interface"}},
		{"multihop and TTL security", Settings{AS: "1", Peers: "10.0.0.1 as=2 multihop=2", TTLSecurity: "on"}, []string{"multihop conflicts with BGP_TTL_SECURITY=on"}},
		{"multihop in one AS", Settings{AS: "1", Peers: "10.0.0.1 as=1 multihop=2"}, []string{"routers in another AS"}},
		{"multihop on a link", Settings{AS: "1", Peers: "eth1 as=2 multihop=2"}, []string{"direct neighbor; remove multihop"}},
		{"source on a link", Settings{AS: "1", Peers: "eth1 as=2 source=10.0.0.2"}, []string{"remove source"}},
		{"source of the other family", Settings{AS: "1", Peers: "10.0.0.1 as=2 source=fd00::1"}, []string{"source fd00::1 is in a different address family"}},
		{"router id", Settings{AS: "1", Peers: "10.0.0.1 as=2", RouterID: "fd00::1"}, []string{`read BGP_ROUTER_ID: "fd00::1" is not an IPv4 address`}},
		{"listen", Settings{AS: "1", Peers: "10.0.0.1 as=2", Listen: "on"}, []string{"neither off nor ADDRESS:PORT"}},
		{"switch", Settings{AS: "1", Peers: "10.0.0.1 as=2", BFD: "maybe"}, []string{`read BGP_BFD: "maybe" must be off or on`}},
		{"BFD and graceful restart", Settings{AS: "1", Peers: "10.0.0.1 as=2", BFD: "on", GracefulRestart: "120s"}, []string{"enable only one of BGP_BFD and BGP_GRACEFUL_RESTART"}},
		{"restart", Settings{AS: "1", Peers: "10.0.0.1 as=2", GracefulRestart: "on"}, []string{"from 1s to 4095s; use off"}},
		{"community", Settings{AS: "1", Peers: "10.0.0.1 as=2", Communities: "70000:1"}, []string{`"70000:1" is not a community`}},
		{"community of four", Settings{AS: "1", Peers: "10.0.0.1 as=2", Communities: "1:2:3:4"}, []string{`"1:2:3:4" is not a community`}},
		{"import", Settings{AS: "1", Peers: "10.0.0.1 as=2", Import: "all"}, []string{"to include more specific prefixes"}},
		{"import with host bits", Settings{AS: "1", Peers: "10.0.0.1 as=2", Import: "10.1.0.0/8+"}, []string{"host bits set; write 10.0.0.0/8"}},
		{"long password", Settings{AS: "1", Peers: "10.0.0.1 as=2", Passwords: secret + strings.Repeat("x", 80)}, []string{"line 1 has a password of 101 bytes"}},
		{"password of nobody", Settings{AS: "1", Peers: "10.0.0.1 as=2", Passwords: "10.0.0.1 x\n10.0.0.9 " + secret}, []string{"line 2 does not start with a router"}},
		{"password of another router", Settings{AS: "1", Peers: "10.0.0.1 as=2", Passwords: "\n10.0.0.9=" + secret}, []string{"line 2 does not start with a router"}},
		{"password with a space", Settings{AS: "1", Peers: "10.0.0.1 as=2", Passwords: "10.0.0.1 " + secret + " x"}, []string{"line 1 does not have the form ROUTER PASSWORD"}},
		{"password left out", Settings{AS: "1", Peers: "10.0.0.1 as=2, 10.0.0.2 as=2", Passwords: "10.0.0.1 " + secret}, []string{"no line for 10.0.0.2"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, err := Parse(tt.in)
			if err == nil {
				t.Fatal("no error")
			}
			for _, w := range tt.want {
				if !strings.Contains(err.Error(), w) {
					t.Errorf("error %q lacks %q", err, w)
				}
			}
			if strings.Contains(err.Error(), secret) {
				t.Errorf("error %q has the password", err)
			}
		})
	}
}

func TestSecretDoesNotPrint(t *testing.T) {
	p := Peer{Addr: addr("10.0.0.1"), Password: "hunter2"}
	js, err := json.Marshal(p)
	if err != nil {
		t.Fatal(err)
	}
	for _, text := range []string{fmt.Sprint(p), fmt.Sprintf("%+v", p), fmt.Sprintf("%#v", p), fmt.Sprintf("%q", p.Password), string(js)} {
		if strings.Contains(text, "hunter2") {
			t.Errorf("%s", text)
		}
	}
}

// TestStatusJSON decodes and encodes the status again, as isthmus status --json does.
func TestStatusJSON(t *testing.T) {
	c := Config{Peers: []Peer{{Addr: addr("10.0.0.1")}, {Addr: addr("10.0.0.2"), Password: "hunter2"}}}
	s := &Speaker{config: c, sessions: newSessions(c, time.Now)}

	var decoded Status
	text, _ := json.Marshal(s.Status())
	if err := json.Unmarshal(text, &decoded); err != nil {
		t.Fatal(err)
	}

	text, _ = json.Marshal(decoded)
	if !regexp.MustCompile(`"password":"none".*"password":"set".*"announced":\[\]`).Match(text) || strings.Contains(string(text), "null") {
		t.Errorf("%s", text)
	}
}

func TestRouteCheck(t *testing.T) {
	for _, tt := range []struct {
		route Route
		want  string
	}{
		{Route{prefix("10.0.0.0/24"), addr("192.0.2.1")}, ""},
		{Route{prefix("10.0.0.0/24"), addr("2001:db8::1")}, ""},
		{Route{prefix("10.0.0.0/24"), addr("0.0.0.0")}, ""},
		{Route{prefix("fd00::/64"), addr("2001:db8::1")}, ""},
		{Route{prefix("fd00::/64"), addr("::")}, ""},
		{Route{prefix("fd00::/64"), addr("192.0.2.1")}, "not an IPv6 address"},
		{Route{prefix("10.0.0.1/24"), addr("192.0.2.1")}, "has host bits set"},
		{Route{netip.Prefix{}, addr("192.0.2.1")}, "has host bits set"},
		{Route{prefix("10.0.0.0/24"), netip.Addr{}}, "not an address that routers can use"},
		{Route{prefix("10.0.0.0/24"), addr("fe80::1%eth0")}, "not an address that routers can use"},
	} {
		err := tt.route.check()
		if (tt.want == "") != (err == nil) || (err != nil && !strings.Contains(err.Error(), tt.want)) {
			t.Errorf("%v: %v, want %q", tt.route, err, tt.want)
		}
	}
}

func TestLimitImports(t *testing.T) {
	all := []Route{
		{prefix("10.2.0.0/16"), addr("192.0.2.1")}, {prefix("0.0.0.0/0"), addr("192.0.2.1")},
		{prefix("10.1.0.0/16"), addr("192.0.2.1")}, {prefix("10.0.0.0/24"), addr("192.0.2.1")},
	}
	for _, tt := range []struct {
		max, left int
		want      []string
	}{
		{1, 3, []string{"0.0.0.0/0"}},
		{3, 1, []string{"0.0.0.0/0", "10.1.0.0/16", "10.2.0.0/16"}},
		{9, 0, []string{"0.0.0.0/0", "10.0.0.0/24", "10.1.0.0/16", "10.2.0.0/16"}},
	} {
		var imports []Import
		for _, r := range all {
			imports = append(imports, Import{r.Prefix, [][]netip.Addr{{r.NextHop}}})
		}
		kept, left := limitImports(imports, tt.max)
		var got []string
		for _, r := range kept {
			got = append(got, r.Prefix.String())
		}
		if diff := cmp.Diff(tt.want, got); diff != "" || left != tt.left {
			t.Errorf("at most %d: %d left out, %s", tt.max, left, diff)
		}
	}
	if kept, left := limitImports(nil, 3); kept == nil || left != 0 {
		t.Errorf("of nothing: %v, %d", kept, left)
	}
}

// TestCauses checks the message that users see for each failure. The tests with two speakers verify that the library
// logs the messages that causes expects.
func TestCauses(t *testing.T) {
	plain := Peer{Addr: addr("10.0.0.1"), AS: 65000, Port: 179, Source: addr("10.0.0.9")}
	signed := plain
	signed.Password = "x"
	quoted := plain
	quoted.Password = `"x"`
	dial := func(err string) map[string]slog.Value {
		return map[string]slog.Value{"Error": slog.StringValue("dial tcp 10.0.0.9:0->10.0.0.1:179: " + err)}
	}
	notification := func(code, subcode int) map[string]slog.Value {
		return map[string]slog.Value{"Code": slog.IntValue(code), "Subcode": slog.IntValue(subcode)}
	}
	for _, tt := range []struct {
		line   string
		peer   Peer
		fields map[string]slog.Value
		want   string
	}{
		{"failed to connect", plain, dial("connect: connection refused"), "add this host as a neighbor on the router"},
		{"failed to connect", plain, dial("i/o timeout"), "or expects a password"},
		{"failed to connect", signed, dial("i/o timeout"), "compare the passwords"},
		{"failed to connect", quoted, dial("i/o timeout"), "count as part of the password, so remove them"},
		{"failed to connect", plain, dial("connect: no route to host"), "no route to the router, or no device"},
		{"failed to connect", plain, dial("connect: network is unreachable"), "no route to the router, or no device"},
		{"failed to connect", plain, dial("bind: cannot assign requested address"), "does not have the address 10.0.0.9; correct source="},
		{"failed to connect", plain, dial("connect: permission denied"), "connect to 10.0.0.1 port 179: permission denied"},
		{"outgoing connection IO error", plain, nil, "refused the session: the router does not expect AS 65001 from this address"},
		{"sent notification", plain, notification(2, 2), "not in AS 65000; correct as="},
		{"sent notification", plain, notification(2, 3), "set BGP_ROUTER_ID to a different one"},
		{"sent notification", plain, notification(4, 0), "the hold timer expired"},
		{"sent notification", plain, notification(5, 1), "does not expect AS 65001 from this address"},
		{"sent notification", plain, notification(6, 10), "BFD receives no packets"},
		{"received notification", plain, notification(2, 2), "does not expect AS 65001 for this host; correct BGP_AS"},
		{"received notification", plain, notification(6, 1), "raise maximum-prefix on the router"},
		{"received notification", plain, notification(6, 2), "shut down or reconfigured on the router"},
		{"received notification", plain, notification(3, 1), "10.0.0.1 closed the session: "},
		{"cannot set TTL", plain, map[string]slog.Value{"Error": slog.StringValue("invalid argument")}, "set the TTL for 10.0.0.1: invalid argument"},
	} {
		explain, ok := causes[tt.line]
		if !ok {
			t.Errorf("no cause for %q", tt.line)
			continue
		}
		if got := explain(tt.peer, 65001, func(key string) slog.Value { return tt.fields[key] }); !strings.Contains(got, tt.want) {
			t.Errorf("%s %v: %q, want %q", tt.line, tt.fields, got, tt.want)
		}
	}
	for reason, want := range map[api.PeerState_DisconnectReason]string{
		api.PeerState_DISCONNECT_REASON_READ_FAILED:        "without a notification",
		api.PeerState_DISCONNECT_REASON_GRACEFUL_RESTART:   "without a notification",
		api.PeerState_DISCONNECT_REASON_HOLD_TIMER_EXPIRED: "the hold timer expired",
	} {
		if got := explainDisconnect(plain, reason); !strings.Contains(got, want) {
			t.Errorf("%v: %q, want %q", reason, got, want)
		}
	}
	if got := explainDisconnect(plain, api.PeerState_DISCONNECT_REASON_NOTIFICATION_RECEIVED); got != "" {
		t.Errorf("a notification is explained twice: %q", got)
	}
}

func TestNextHop(t *testing.T) {
	reach := func(family bgp.Family, hop string) bgp.PathAttributeInterface {
		nlri, err := bgp.NewIPAddrPrefix(prefix("fd00::/64"))
		if err != nil {
			t.Fatal(err)
		}
		a, err := bgp.NewPathAttributeMpReachNLRI(family, []bgp.PathNLRI{{NLRI: nlri}}, addr(hop))
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	plain, err := bgp.NewPathAttributeNextHop(addr("192.0.2.1"))
	if err != nil {
		t.Fatal(err)
	}
	both := func(global string) bgp.PathAttributeInterface {
		return &bgp.PathAttributeMpReachNLRI{Nexthop: addr(global), LinkLocalNexthop: addr("fe80::1")}
	}
	link := Link{Name: "eth1", Addrs: []netip.Prefix{prefix("2001:db8::2/64")}}
	for _, tt := range []struct {
		router string
		attr   bgp.PathAttributeInterface
		want   string
	}{
		{"fe80::9%eth7", plain, "192.0.2.1"},
		{"fe80::9%eth7", reach(bgp.RF_IPv6_UC, "2001:db8::1"), "2001:db8::1"},
		{"fe80::9%eth7", reach(bgp.RF_IPv4_UC, "fe80::1"), "fe80::1%eth7"},
		{"192.0.2.9", reach(bgp.RF_IPv6_UC, "fe80::1"), "fe80::1%eth1"},
		{"192.0.2.9", both("2001:db8::1"), "2001:db8::1"},
		{"192.0.2.9", both("2001:db8:1::1"), "fe80::1%eth1"},
		{"192.0.2.9", both("::ffff:192.0.2.9"), "fe80::1%eth1"},
		{"fe80::9%eth7", both("::"), "fe80::1%eth7"},
	} {
		got := newCandidate(&apiutil.Path{PeerAddress: addr(tt.router), Attrs: []bgp.PathAttributeInterface{tt.attr}}, link, 65001).nextHop
		if got != addr(tt.want) {
			t.Errorf("next hop %v, want %s", got, tt.want)
		}
	}
	if got := newCandidate(&apiutil.Path{}, link, 65001).nextHop; got != (netip.Addr{}) {
		t.Errorf("next hop of nothing: %v", got)
	}
}
