//go:build kernel

package linux

import (
	"fmt"
	"slices"
	"testing"

	"github.com/sirupsen/logrus"
	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// TestLinuxListLinks compares listLinks with the library, in a dump of many datagrams. One interface has so many alternative
// names that it exceeds the usual size of a datagram.
func TestLinuxListLinks(t *testing.T) {
	t.Parallel()

	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	var k *Kernel
	must(lantest.NewNamespace(t).In(func() (err error) {
		k, err = Open(Config{Log: logrus.New()})
		return err
	}))
	defer k.Close()

	bridge := &netlink.Bridge{Name: "is-b1", Group: kernel.Group}
	must(k.handle.LinkAdd(bridge))
	must(k.handle.LinkSetAlias(bridge, "odd"))
	must(k.handle.LinkAdd(&netlink.Vxlan{Name: "is-v1", MasterIndex: bridge.Index, VxlanId: 1, Port: 8475, Proxy: true}))
	must(k.handle.LinkAdd(&netlink.Macvlan{Name: "is-a1", ParentIndex: bridge.Index, Mode: netlink.MACVLAN_MODE_VEPA}))

	for i := range 300 {
		must(k.handle.LinkAddAltName(bridge, fmt.Sprintf("%0120d", i)))
	}
	for i := range 40 {
		must(k.handle.LinkAdd(&netlink.Veth{Name: fmt.Sprint("is-p", i), MTU: 1400 + i, MasterIndex: bridge.Index, PeerName: fmt.Sprint("is-e", i)}))
	}

	describe := func(links []netlink.Link, err error) (out []string) {
		must(err)

		names := namesByIndex(links)
		for _, l := range links {
			o, _ := linkOf(l, names)
			out = append(out, fmt.Sprintf("%#v %s %q %t\n", o, l.Type(), l.Attrs().Alias, isOurs(l, names)))
		}

		return out
	}

	if got, want := describe(k.listLinks(t.Context())), describe(k.handle.LinkList()); len(got) < 84 || !slices.Equal(got, want) {
		t.Errorf("got\n%swant\n%s", got, want)
	}
	if _, err := k.getLink(9999); !isNotFound(err) {
		t.Errorf("got %v for a missing interface", err)
	}
}
