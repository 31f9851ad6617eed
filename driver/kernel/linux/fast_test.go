//go:build kernel

package linux_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// programs counts those at the ingress of a link.
func (s *space) programs(name string) (n int) {
	s.t.Helper()
	if err := s.in(func() error {
		l, err := netlink.LinkByName(name)
		if err != nil {
			return err
		}
		found, err := link.QueryPrograms(link.QueryOptions{Target: l.Attrs().Index, Attach: ebpf.AttachTCXIngress})
		switch {
		case err == nil:
			n = len(found.Programs)
		case !errors.Is(err, unix.ENOENT): // there is no tcx before Linux 6.6
			filters, _ := netlink.FilterList(l, netlink.HANDLE_MIN_INGRESS) // an error: there is no place for them
			n = len(slices.DeleteFunc(filters, func(f netlink.Filter) bool { return f.Type() != "bpf" }))
		}
		return nil
	}); err != nil {
		s.t.Fatal(err)
	}
	return n
}

// attach puts somebody else's program at the ingress of a link, before ours.
func attach(l netlink.Link, program *ebpf.Program, name string) error {
	err := link.RawAttachProgram(link.RawAttachProgramOptions{Target: l.Attrs().Index, Program: program, Attach: ebpf.AttachTCXIngress})
	if err == nil {
		return nil
	}
	if err := netlink.QdiscAdd(&netlink.Clsact{QdiscAttrs: netlink.QdiscAttrs{LinkIndex: l.Attrs().Index, Handle: netlink.MakeHandle(0xffff, 0), Parent: netlink.HANDLE_CLSACT}}); err != nil {
		return err
	}
	return netlink.FilterAdd(&netlink.BpfFilter{
		FilterAttrs: netlink.FilterAttrs{LinkIndex: l.Attrs().Index, Parent: netlink.HANDLE_MIN_INGRESS, Priority: 1, Protocol: unix.ETH_P_ALL},
		Fd:          program.FD(), Name: name, DirectAction: true,
	})
}

func TestLinuxFastLinks(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.parent()
	s.sh("ip link add is-p1 type veth peer name is-e1; ip link set is-p1 up")
	k := s.open()
	uplink, container := kernel.FastLink{Dev: "eth0"}, kernel.FastLink{Dev: "is-p1", Kind: kernel.Veth}
	set := func(k kernel.Kernel, links ...kernel.FastLink) {
		t.Helper()
		got, err := k.SetFastLinks(t.Context(), links)
		if err != nil || len(got) != len(links) {
			t.Fatalf("%v: %v", got, err)
		}
	}
	has := func(uplink, container int) {
		t.Helper()
		if a, b := s.programs("eth0"), s.programs("is-p1"); a != uplink || b != container {
			t.Errorf("%d and %d programs, not %d and %d", a, b, uplink, container)
		}
	}
	set(k, uplink, container)
	has(1, 1)
	set(k, uplink)
	has(1, 0)
	next := s.open() // knows nothing of what the former one did
	set(next, uplink, container)
	has(1, 1)
	set(s.open())
	has(0, 0)

	// What others have at a link keeps the programs away, if packets would pass it by.
	box := newSpace(t)
	s.sh("ip link add is-g1 type bridge; ip link set is-p1 master is-g1; ip link set is-e1 netns %s", box.path())
	const limit, filter = " root tbf rate 8mbit burst 64k latency 50ms", " u32 match u32 0 0"
	inside := "nsenter --net=" + box.path() + " ip link set is-e1 mtu "
	for _, c := range []struct{ do, undo, uplink, container string }{
		{"tc qdisc add dev is-p1" + limit, "tc qdisc del dev is-p1 root", "", "the qdisc tbf on is-p1"},
		{"tc qdisc add dev is-g1" + limit, "tc qdisc del dev is-g1 root", "", "the qdisc tbf on the bridge of is-p1"},
		{"tc qdisc add dev eth0" + limit, "tc qdisc del dev eth0 root", "", ""},
		{"tc qdisc add dev is-g1 ingress", "tc qdisc del dev is-g1 ingress", "", "the qdisc ingress on the bridge of is-p1"},
		{"tc qdisc replace dev eth0 clsact; tc filter add dev eth0 ingress" + filter, "tc qdisc del dev eth0 clsact", "a filter of tc on eth0", ""},
		{"tc qdisc replace dev eth0 clsact; tc filter add dev eth0 egress" + filter, "tc qdisc del dev eth0 clsact", "", ""},
		{"tc qdisc replace dev is-p1 clsact; tc filter add dev is-p1 egress" + filter, "tc qdisc del dev is-p1 clsact", "", "a filter of tc on is-p1"},
		{inside + "1300", inside + "1500", "", "the container at is-p1 has a lower MTU"},
	} {
		s.sh("%s", c.do)
		got, err := next.SetFastLinks(t.Context(), []kernel.FastLink{uplink, container})
		if err != nil || len(got) != 2 {
			t.Fatalf("%s: %v: %v", c.do, got, err)
		}
		for i, want := range []string{c.uplink, c.container} {
			if l := got[i]; !strings.HasPrefix(l.Plain, want) || (want == "") != (s.programs(l.Dev) == 1) {
				t.Errorf("%s: %d programs at %+v", c.do, s.programs(l.Dev), l)
			}
		}
		s.sh("%s", c.undo)
		set(next, uplink, container)
		has(1, 1)
	}
	set(next)

	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{Name: "theirs", Type: ebpf.SchedCLS, License: "GPL", Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, -1), asm.Return()}})
	if err != nil {
		t.Fatal(err)
	}
	defer program.Close()
	if err := s.in(func() error {
		l, err := netlink.LinkByName("eth0")
		if err != nil {
			return err
		}
		return attach(l, program, "theirs")
	}); err != nil {
		t.Fatal(err)
	}
	if got, err := next.SetFastLinks(t.Context(), []kernel.FastLink{uplink}); err != nil || got[0].Plain != `the program "theirs" on eth0 has to see each packet` {
		t.Errorf("%v: %v", got, err)
	}
	has(1, 0)
	set(s.open())
	has(1, 0)
}
