package policy

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
)

func TestParse(t *testing.T) {
	for text, want := range map[string]List{
		"web":                                "web",
		" Web:5432/TCP,\tDB_1.x:53/UDP\r\n":  "web:5432 db_1.x:53/udp",
		"web web,web:80-80":                  "web web:80",
		"NONE":                               None,
		"any:8000-8100/udp Internet":         "any:8000-8100/udp internet",
		"10.0.0.1/32:80 10.0.0.0/8:53/udp":   "10.0.0.1:80 10.0.0.0/8:53/udp",
		"FD00::1:80 [fd00::1]:80 [fd00::/8]": "fd00::1:80 [fd00::1]:80 fd00::/8",
		"[fd00::/64]:80 ::ffff:10.0.0.1":     "[fd00::/64]:80 10.0.0.1",
		"0.0.0.0/0 ::/0 3f2a9c01b7d4":        "0.0.0.0/0 ::/0 3f2a9c01b7d4",
	} {
		if got, err := Parse(text); got != want || err != nil {
			t.Errorf("Parse(%q) = %q, %v, want %q", text, got, err, want)
		}
	}
	for text, want := range map[string]string{
		" , ":                     "use none",
		"none web":                "only entry",
		"none:80":                 "only entry",
		"5432":                    "any:5432",
		"53/udp":                  "any:53/udp",
		"web:":                    "1 to 65535",
		"web:0":                   "1 to 65535",
		"web:65536":               "1 to 65535",
		"web:90-80":               "1 to 65535",
		"web:http":                "1 to 65535",
		"web:80/sctp":             "tcp or udp",
		":80":                     "expected a container name",
		"web-*":                   "expected a container name",
		`"web"`:                   "expected a container name",
		"10.0.0.256":              "expected a container name",
		"10.0.0.1-10.0.0.9":       "expected a container name",
		"fe80::1%eth0":            "expected a container name",
		"fd00::/64:80":            "[fd00::/64]:80",
		"10.0.0.5/8":              "use 10.0.0.0/8 for the subnet, or 10.0.0.5",
		strings.Repeat("a ", 257): "limit is 256",
	} {
		if got, err := Parse(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Parse(%q) = %q, %v, want an error with %q", text, got, err, want)
		}
	}
}

// FuzzParse checks that the canonical form, which is stored, has the same entries as the text that the user wrote.
func FuzzParse(f *testing.F) {
	for _, seed := range []string{"web:5432", "[fd00::/64]:80-90/udp, any", "none", "10.0.0.0/8 internet:443", "[web]:1"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		list, err := Parse(text)
		if err != nil {
			return
		}
		if again, err := Parse(string(list)); again != list || err != nil {
			t.Errorf("%q became %q and then %q, %v", text, list, again, err)
		}
		if n := len(list.Entries()); list != None && n != len(strings.Fields(string(list))) {
			t.Errorf("%q has %d entries", list, n)
		}
	})
}

func TestDefaults(t *testing.T) {
	if got, want := (Lists{From: Any}).Or(Lists{"proxy", None}), (Lists{Any, None}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

var (
	addr   = netip.MustParseAddr
	prefix = netip.MustParsePrefix
)

func TestCheck(t *testing.T) {
	assigned := func(name, p string) Observed {
		return Observed{Interface{Name: name, Addrs: []netip.Prefix{prefix(p)}}, []netip.Prefix{prefix(p)}}
	}
	own := assigned("own", "10.1.0.2/24")
	own.Addrs = append(own.Addrs, prefix("2001:db8:1::2/64")) // from a router advertisement
	interfaces := []Observed{own, assigned("gw", "172.18.0.2/16"), assigned("bridge", "172.19.0.2/16"), assigned("routed", "10.2.0.2/32")}
	host := Host{Addrs: []netip.Prefix{prefix("172.18.0.1/16"), prefix("172.19.0.1/16"), prefix("198.51.100.7/24")}, Gwbridge: []netip.Prefix{prefix("172.18.0.1/16")}}
	for _, c := range []struct {
		list      List
		direction Direction
		peer, via string
		protocol  Protocol
		port      uint16
		want      string // the entry, "neighbor", or "" if the connection is denied
	}{
		{"web:80", From, "10.1.0.3", "own", TCP, 80, "web:80"},
		{"web:80", From, "fd01::3", "own", TCP, 80, "web:80"},
		{"web:80", From, "10.1.0.3", "own", Ping, 0, "web:80"},
		{"web:80", From, "10.1.0.3", "own", UDP, 80, ""},
		{"web:80", From, "10.1.0.3", "own", TCP, 81, ""},
		{"web:80", From, "10.1.0.4", "own", TCP, 80, ""},
		{"web", From, "10.1.0.3", "own", 132, 0, "web"},
		{"db any:10-20/udp", To, "10.1.0.3", "own", UDP, 20, "any:10-20/udp"},
		{"10.1.0.0/30", To, "10.1.0.3", "own", TCP, 1, "10.1.0.0/30"},
		{"0.0.0.0/0", To, "fd01::3", "own", TCP, 1, ""},
		{"internet", To, "203.0.113.1", "gw", TCP, 443, "internet"},
		{"internet", To, "2001:db8:9::1", "gw", TCP, 443, "internet"},
		{"internet", To, "192.168.1.1", "gw", TCP, 443, ""},
		{"internet", To, "100.100.1.1", "gw", TCP, 443, ""},
		{"internet", To, "169.254.169.254", "gw", TCP, 80, ""},
		{"internet", To, "255.255.255.255", "gw", UDP, 9, ""},
		{"internet", To, "198.51.100.9", "gw", TCP, 443, ""},   // the host's subnet
		{"internet", To, "192.0.2.9", "gw", TCP, 443, ""},      // a subnet of the cluster
		{"internet", To, "2001:db8:1::9", "own", TCP, 443, ""}, // the container's LAN
		{"internet:443", To, "192.168.1.1", "gw", UDP, 53, "internet:443"},
		{"internet:443", From, "192.168.1.1", "gw", UDP, 53, ""},
		{None, From, "172.19.0.3", "bridge", TCP, 80, "neighbor"},
		{None, To, "10.2.0.9", "routed", TCP, 80, "neighbor"},
		{None, From, "172.19.0.3", "own", TCP, 80, ""},
		{None, From, "172.19.0.1", "bridge", TCP, 80, ""}, // the host
		{None, From, "10.2.0.1", "routed", TCP, 80, ""},   // another host
		{None, From, "203.0.113.1", "bridge", TCP, 80, ""},
		{None, From, "172.18.0.3", "gw", TCP, 80, ""},
		{None, From, "10.1.0.3", "own", Ping, 0, ""},
	} {
		e := Endpoint{
			Addrs: []netip.Addr{addr("10.1.0.2")}, Subnets: []netip.Prefix{prefix("10.1.0.0/24")}, Internal: []netip.Prefix{prefix("192.0.2.0/24")},
			Others: map[netip.Addr][]netip.Prefix{addr("10.2.0.2"): {prefix("10.2.0.0/24")}}, Hosts: []netip.Addr{addr("10.2.0.1")},
		}
		if err := e.Set(c.direction, string(c.list)); err != nil {
			t.Fatal(err)
		}
		table := e.Table(interfaces, host)
		table.Members = map[string][]Member{"web": {{Addr: addr("10.1.0.3")}, {Addr: addr("fd01::3")}}}
		connection := Connection{c.direction, addr(c.peer), c.protocol, c.port, c.via}
		v := table.Check(connection)
		got := v.Entry.String()
		if v.Neighbor {
			got = "neighbor"
		}
		if got != c.want || v.Allowed != (c.want != "") {
			t.Errorf("%s=%s, %+v: got %+v, want %q", c.direction, c.list, connection, v, c.want)
		}
		if connection.Direction = map[Direction]Direction{From: To, To: From}[c.direction]; !table.Check(connection).Allowed {
			t.Errorf("%s=%s restricts the other direction", c.direction, c.list)
		}
	}
}

func TestCheckExternal(t *testing.T) {
	for list, want := range map[List]bool{"any:443": true, "internet": true, "10.0.0.0/8:400-500": true, "web": false, "10.32.0.0/16 10.32.1.1": false, "any:443/udp any:80": false, None: false} {
		if got := list.CheckExternal(Ports{TCP, 443, 443}, []netip.Prefix{netip.MustParsePrefix("10.32.0.0/16")}); got.Allowed != want {
			t.Errorf("%s: got %+v, want %t", list, got, want)
		}
	}
}

func TestMembers(t *testing.T) {
	old, successor, other := Member{addr("10.1.0.3"), "old"}, Member{addr("10.1.0.3"), "new"}, Member{addr("10.1.0.2"), "other"}
	for name, c := range map[string]struct {
		complete bool
		owner    Member
		names    []string
		want     []Member
	}{
		"unchanged":                       {true, old, []string{"WEB", "web", "id"}, []Member{other, old}},
		"stopped":                         {true, Member{}, nil, []Member{other}},
		"gossip has not converged":        {false, Member{}, nil, []Member{other, old}},
		"names are not known yet":         {true, old, nil, []Member{other, old}},
		"renamed":                         {false, old, []string{"renamed", "id"}, []Member{other}},
		"address reused, names not known": {false, successor, nil, []Member{other}},
		"address reused under the name":   {true, successor, []string{"web", "id"}, []Member{other, successor}},
	} {
		d := Directory{Complete: c.complete}
		d.Add(c.owner, c.names, c.names != nil)
		d.Add(other, []string{"web"}, true)
		if got := d.Members("web", []Member{old}); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

func TestDomains(t *testing.T) {
	l := Lists{From: "nas.lan 10.0.0.0/8 10.0.0.1", To: "api.example.com:443 example.org. web web.app tasks.web tasks.web.app web.shop_app web.1 internet"}

	if got, want := strings.Join(l.Domains("App"), " "), "api.example.com example.org. nas.lan"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
