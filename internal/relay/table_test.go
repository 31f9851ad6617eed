package relay

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"slices"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/device"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

var start = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// keyOf and addressOf return the public key and the address of host n.
func keyOf(n int) cluster.WireGuardKey { return cluster.WireGuardKey{1, byte(n), byte(n >> 8)} }

func addressOf(n int) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 0, 2, byte(n)}), uint16(1000+n))
}

// message builds a WireGuard message. Only handshake messages identify the receiver.
func message(k kind, index uint32, receiver int) []byte {
	b := make([]byte, map[kind]int{initiation: 148, response: 92, cookieReply: 64, data: 96, 5: 96}[k])
	binary.LittleEndian.PutUint32(b, uint32(k))
	binary.LittleEndian.PutUint32(b[4:], index)
	if k == initiation || k == response {
		var macs device.CookieGenerator
		macs.Init(device.NoisePublicKey(keyOf(receiver)))
		macs.AddMacs(b)
	}
	return b
}

// tableOf returns a table in which hosts 1 to n are registered.
func tableOf(t testing.TB, n int) *Table {
	t.Helper()
	table := NewTable()
	for i := 1; i <= n; i++ {
		if !table.Register(Registration{Key: keyOf(i), Count: 1}, addressOf(i), start) {
			t.Fatalf("host %d is refused", i)
		}
	}
	return table
}

func wantTo(t *testing.T, what string, got []netip.AddrPort, hosts ...int) {
	t.Helper()
	var want []netip.AddrPort
	for _, n := range hosts {
		want = append(want, addressOf(n))
	}
	got = slices.SortedFunc(slices.Values(got), netip.AddrPort.Compare)
	if !slices.Equal(got, want) {
		t.Errorf("%s goes to %v, want %v", what, got, want)
	}
}

// TestForward follows a session between hosts 1 and 2 while other hosts are also registered.
func TestForward(t *testing.T) {
	table := tableOf(t, 4)
	for _, c := range []struct {
		what string
		b    []byte
		from int
		to   []int
	}{
		{"an initiation", message(initiation, 11, 2), 1, []int{2}},
		{"a cookie reply", message(cookieReply, 11, 0), 2, []int{1}},
		{"a response", message(response, 22, 1), 2, []int{1}},
		{"data", message(data, 22, 0), 1, []int{2}},
		{"data back", message(data, 11, 0), 2, []int{1}},
		{"a keepalive", message(data, 22, 0)[:32], 1, []int{2}},
		{"an initiation with an index that another host chose, too", message(initiation, 22, 4), 3, []int{4}},
		{"data to one of them", message(data, 22, 0), 1, []int{2}},
		{"data to the other one", message(data, 22, 0), 4, []int{3}},
		{"data of an unknown session", message(data, 33, 0), 1, []int{2, 3, 4}},
		{"an initiation for an unknown host", message(initiation, 44, 9), 1, nil},
		{"an initiation for its sender", message(initiation, 55, 1), 1, nil},
		{"data of an unknown host", message(data, 22, 0), 9, nil},
		{"a long initiation", append(message(initiation, 11, 2), 0), 1, nil},
		{"a short response", message(response, 11, 2)[:91], 1, nil},
		{"a short cookie reply", message(cookieReply, 11, 0)[:63], 2, nil},
		{"short data", message(data, 22, 0)[:31], 1, nil},
		{"a type that is not WireGuard's", message(5, 22, 0), 1, nil},
		{"nothing", nil, 1, nil},
		{"a registration", Registration{Key: keyOf(1)}.Encode(nil), 1, nil},
	} {
		wantTo(t, c.what, table.Forward(c.b, addressOf(c.from), start), c.to...)
	}
}

// TestRegister checks that a host's address is the source of its latest registration.
func TestRegister(t *testing.T) {
	table := tableOf(t, 2)
	table.Forward(message(initiation, 11, 2), addressOf(1), start)
	for _, c := range []struct {
		what        string
		host        int
		count       uint64
		at          int // register from the address of this host number
		ok          bool
		known, gone int
	}{
		{"the same again", 1, 1, 3, false, 1, 3},
		{"an older one", 1, 0, 3, false, 1, 3},
		{"a newer one", 1, 2, 1, true, 1, 3},
		{"a newer one from elsewhere", 1, 3, 3, true, 3, 1},
		{"one from where another host was", 4, 1, 3, true, 3, 1},
		{"the other host's", 1, 4, 5, true, 5, 1},
	} {
		if ok := table.Register(Registration{Key: keyOf(c.host), Count: c.count}, addressOf(c.at), start); ok != c.ok {
			t.Errorf("%s: %v", c.what, ok)
		}
		if !table.IsRegistered(addressOf(c.known)) || table.IsRegistered(addressOf(c.gone)) {
			t.Errorf("%s: knows %v, %v", c.what, table.IsRegistered(addressOf(c.known)), table.IsRegistered(addressOf(c.gone)))
		}
	}
	wantTo(t, "data of a session that began elsewhere", table.Forward(message(data, 11, 0), addressOf(2), start), 5)
	wantTo(t, "an initiation for the host that came to the address", table.Forward(message(initiation, 12, 4), addressOf(2), start), 3)
}

// TestExpiry checks that hosts and sessions expire unless they are renewed, and that a host that registers again keeps
// its sessions.
func TestExpiry(t *testing.T) {
	table := tableOf(t, 3)
	table.Forward(message(initiation, 11, 2), addressOf(1), start)
	now := start
	renew := func(after time.Duration, hosts ...int) {
		now = start.Add(after)
		for _, n := range hosts {
			if !table.Register(Registration{Key: keyOf(n), Count: uint64(now.UnixNano())}, addressOf(n), now) {
				t.Fatalf("host %d is refused", n)
			}
		}
	}
	back := func() []netip.AddrPort { return table.Forward(message(data, 11, 0), addressOf(2), now) }

	renew(50*time.Second, 2, 3)
	wantTo(t, "data for a host that is late", back(), 1)
	renew(100*time.Second, 2, 3)
	wantTo(t, "data for a host that is gone", back())
	if table.IsRegistered(addressOf(1)) {
		t.Error("a host that is gone is known")
	}
	renew(150*time.Second, 1, 2, 3)
	wantTo(t, "data for a host that is here again", back(), 1)
	renew(200*time.Second, 1, 2, 3)
	wantTo(t, "data of an old session", back(), 1, 3)
	renew(300 * time.Second)
	wantTo(t, "data of a host that is gone", back())
}

// TestRestart checks that a new table floods packets of unknown sessions to all possible recipients, unless there are
// too many.
func TestRestart(t *testing.T) {
	for others, want := range map[int][]int{0: nil, 1: {2}, 8: {2, 3, 4, 5, 6, 7, 8, 9}, 9: nil} {
		table := tableOf(t, 1+others)
		wantTo(t, "data", table.Forward(message(data, 11, 0), addressOf(1), start), want...)
	}
	table := tableOf(t, 3)
	wantTo(t, "a response to what came before", table.Forward(message(response, 22, 1), addressOf(2), start), 1)
	wantTo(t, "data", table.Forward(message(data, 22, 0), addressOf(1), start), 2)
}

// TestFull checks that the numbers of hosts and sessions are bounded, and that existing entries keep working when the
// table is full.
func TestFull(t *testing.T) {
	table := tableOf(t, maxHosts)
	if table.Register(Registration{Key: keyOf(maxHosts + 1), Count: 1}, addressOf(maxHosts+1), start) {
		t.Error("one host too many")
	}
	if !table.Register(Registration{Key: keyOf(1), Count: 2}, addressOf(1), start) {
		t.Error("a known host is refused")
	}
	for i := range uint32(maxSessions + 1) {
		table.learn(session{keyOf(1), i}, receiver{keyOf(2), start})
	}
	wantTo(t, "data of a known session", table.Forward(message(data, maxSessions-1, 0), addressOf(1), start), 2)
	wantTo(t, "data of one too many", table.Forward(message(data, maxSessions, 0), addressOf(1), start))
}

func FuzzForward(f *testing.F) {
	for _, k := range []kind{initiation, response, cookieReply, data} {
		f.Add(message(k, 11, 2))
	}
	f.Add([]byte{4})
	f.Fuzz(func(t *testing.T, b []byte) {
		table := tableOf(t, 3)
		table.Forward(message(initiation, 11, 1), addressOf(2), start)
		to := table.Forward(b, addressOf(1), start)
		isMalformed := len(b) < 32 || b[0] < 1 || b[0] > 4
		if slices.Contains(to, addressOf(1)) || len(to) > 2 || (len(to) > 0 && isMalformed) {
			t.Errorf("% x goes to %v", b, to)
		}
		if again := table.Forward(b, addressOf(1), start); len(again) != len(to) {
			t.Errorf("% x goes to %v, and then to %v", b, to, again)
		}
	})
}

// BenchmarkForward uses a table with the maximum number of hosts and sessions.
func BenchmarkForward(b *testing.B) {
	table := tableOf(b, maxHosts)
	for i := range uint32(maxSessions) {
		table.learn(session{keyOf(1 + int(i)%maxHosts), i}, receiver{keyOf(1 + int(i+1)%maxHosts), start})
	}
	for _, c := range []struct {
		name string
		b    []byte
	}{{"data", message(data, maxHosts, 0)}, {"initiation", message(initiation, maxHosts, 2)}} {
		b.Run(c.name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if !table.IsRegistered(addressOf(1)) || len(table.Forward(c.b, addressOf(1), start)) != 1 {
					b.Fatal("it goes nowhere")
				}
			}
		})
	}
}

func TestRegistration(t *testing.T) {
	old, current := []byte("old"), []byte("current")
	want := Registration{Key: cluster.WireGuardKey{1, 31: 2}, Count: 1<<63 + 5}
	good := want.Encode(old)
	if !bytes.HasPrefix(good, []byte("\xf5isr")) {
		t.Errorf("it begins with % x", good[:4])
	}
	flipped := func(i int) []byte {
		b := bytes.Clone(good)
		b[i] ^= 1
		return b
	}
	for _, c := range []struct {
		name string
		keys [][]byte
		b    []byte
		ok   bool
	}{
		{"of the only key", [][]byte{old}, good, true},
		{"of the key before", [][]byte{current, old}, good, true},
		{"of another key", [][]byte{current}, good, false},
		{"without keys", nil, good, false},
		{"with another magic", [][]byte{old}, flipped(3), false},
		{"with another count", [][]byte{old}, flipped(11), false},
		{"with another WireGuard key", [][]byte{old}, flipped(12), false},
		{"with another HMAC", [][]byte{old}, flipped(len(good) - 1), false},
		{"cut", [][]byte{old}, good[:len(good)-1], false},
		{"extended", [][]byte{old}, append(bytes.Clone(good), 0), false},
		{"empty", [][]byte{old}, nil, false},
	} {
		got, ok := ParseRegistration(c.keys, c.b)
		if ok != c.ok || (ok && got != want) || (!ok && got != Registration{}) {
			t.Errorf("%s: %+v, %v", c.name, got, ok)
		}
	}
}

func FuzzParseRegistration(f *testing.F) {
	keys := [][]byte{[]byte("current"), []byte("old")}
	f.Add(Registration{Key: cluster.WireGuardKey{1}, Count: 1}.Encode(keys[0]))
	f.Add(Registration{Key: cluster.WireGuardKey{2}, Count: 2}.Encode(keys[1]))
	f.Add([]byte(magic))
	f.Fuzz(func(t *testing.T, b []byte) {
		if r, ok := ParseRegistration(keys, b); ok && !bytes.Equal(r.Encode(keys[0]), b) && !bytes.Equal(r.Encode(keys[1]), b) {
			t.Errorf("accepted what was never made: % x", b)
		}
	})
}
