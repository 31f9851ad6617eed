package transport

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestTrial(t *testing.T) {
	t.Parallel()
	for _, secret := range []string{keyA, ""} {
		for _, at := range []string{"127.0.0.1:0", "[::1]:0"} {
			a, b := open(t, at, secret, "c1"), open(t, at, secret, "c1")
			run(t, a)
			run(t, b)
			for _, size := range []int{96, 1280, 1500, 9000, 65535} {
				if _, err := a.TryMTU(t.Context(), b.Addr(), size); err != nil {
					t.Errorf("%v", err)
				}
			}
			if fit, err := a.FitMTU(t.Context(), b.Addr(), 1280, 9000); fit != 9000 || err != nil {
				t.Errorf("fit %d, %v", fit, err)
			}
			for _, size := range []int{0, 60, 65536} {
				if _, err := a.TryMTU(t.Context(), b.Addr(), size); err == nil {
					t.Errorf("a packet of %d bytes", size)
				} else {
					wantText(t, "error", err.Error(), "size out of range")
				}
			}
			if len(b.Packets()) != 0 {
				t.Error("a probe was taken for membership's")
			}
		}
	}
}

// TestAnswer: hosts tell each other what they found, but the first release, which answers the
// same trials.
func TestAnswer(t *testing.T) {
	t.Parallel()
	a, b := start(t, keyA, "c1"), open(t, "127.0.0.1:0", keyA, "c1")
	want := Answer{Told: true, Records: 7<<40 + 1, Carries: 1400, Tunnels: [3]time.Duration{time.Millisecond, time.Minute, 0}}
	b.tell = func(asker cluster.HostID) Answer {
		if asker != a.Host() {
			t.Errorf("%s asked, and the answer is for %s", a.Host(), asker)
		}
		return want
	}
	run(t, b)
	if got, err := a.TryMTU(t.Context(), b.Addr(), 1500); got != want || err != nil {
		t.Errorf("%+v, %v", got, err)
	}
	first, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer first.Close()
	go func() {
		b := make([]byte, 2000)
		n, from, err := first.ReadFrom(b)
		if err != nil {
			return
		}
		// As the first release does: what comes after the HMAC is not looked at.
		p, _ := parseTrial(a.keys.trial, b[:n])
		first.WriteTo(trial{kind: trialAck, length: p.length, nonce: p.nonce}.encode(a.keys.trial), from)
	}()
	if got, err := a.TryMTU(t.Context(), addrPortOf(first.LocalAddr()), 1500); got.Told || err != nil {
		t.Errorf("the first release: %+v, %v", got, err)
	}
}

func TestTrialOfAStranger(t *testing.T) {
	t.Parallel()
	a, b := start(t, keyA, "c1"), start(t, keyB, "c1")
	began := time.Now()
	_, err := a.TryMTU(t.Context(), b.Addr(), 1000)
	if err == nil {
		t.Fatal("answered under another key")
	}
	wantText(t, "error", err.Error(), "probe "+b.Addr().String(), "no answer to 3", "firewall")
	if d := time.Since(began); d < 2*trialWait {
		t.Errorf("took %v", d)
	}
	if _, err := a.FitMTU(t.Context(), b.Addr(), 1000, 1500); err == nil {
		t.Error("found an MTU without an answer")
	}
	if _, err := a.TryMTU(within(t, 10*time.Millisecond), b.Addr(), 1000); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("probe with a short context: %v", err)
	}
}

func TestTrialOfAClosedPort(t *testing.T) {
	t.Parallel()
	a, b := start(t, keyA, "c1"), open(t, "127.0.0.1:0", keyA, "c1")
	run(t, b)()
	_, err := a.TryMTU(t.Context(), b.Addr(), 1000)
	if !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("probe: %v", err)
	}
}

// raw sends one datagram and returns the answer, nil when none comes before
// that of a good trial that is sent after it.
func raw(t *testing.T, to netip.AddrPort, datagram []byte) []byte {
	t.Helper()
	c, err := net.Dial("udp", to.String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	k, _ := deriveKeys([]byte(keyA))
	last := trial{kind: trialAsk, length: 100, nonce: [8]byte{0xee}}
	c.Write(datagram)
	c.Write(last.encode(k.trial))
	c.SetReadDeadline(time.Now().Add(5 * time.Second))
	b := make([]byte, 2000)
	n, err := c.Read(b)
	if err != nil {
		t.Fatal(err)
	}
	if p, ok := parseTrial(k.trial, b[:n]); ok && p.nonce == last.nonce {
		return nil
	}
	return b[:n]
}

func TestOnlyGoodTrialsAreAnsweredAndNeverAmplified(t *testing.T) {
	t.Parallel()
	b := start(t, keyA, "c1")
	k, _ := deriveKeys([]byte(keyA))
	good := trial{kind: trialAsk, length: 200, nonce: [8]byte{1}}.encode(k.trial)
	if got := raw(t, b.Addr(), good); len(got) != trialShort || len(got) >= len(good) {
		t.Errorf("the answer to a good probe has %d bytes", len(got))
	}
	flipped := bytes.Clone(good)
	flipped[8]++
	for name, bad := range map[string][]byte{
		"cut":                       good[:150],
		"extended":                  append(bytes.Clone(good), 0),
		"flipped":                   flipped,
		"an answer":                 trial{kind: trialAck, length: 200, nonce: [8]byte{1}}.encode(k.trial),
		"no longer than its answer": trial{kind: trialAsk, length: trialShort}.encode(k.trial),
		"magic alone":               []byte(trialMagic),
	} {
		if got := raw(t, b.Addr(), bad); got != nil {
			t.Errorf("%s: answered with %d bytes", name, len(got))
		}
	}
}

// TestMagicIsNoMembershipPacket watches what memberlist itself puts on the
// wire.
func TestMagicIsNoMembershipPacket(t *testing.T) {
	t.Parallel()
	for _, secret := range [][]byte{nil, bytes.Repeat([]byte{7}, 32)} {
		for _, label := range []string{"", "c1"} {
			network := &memberlist.MockNetwork{}
			other := network.NewTransport("other")
			config := memberlist.DefaultLANConfig()
			config.Transport = network.NewTransport("self")
			config.SecretKey, config.Label = secret, label
			config.LogOutput = &journal{}
			m, err := memberlist.Create(config)
			if err != nil {
				t.Fatal(err)
			}
			_, port, err := other.FinalAdvertiseAddr("", 0)
			if err != nil {
				t.Fatal(err)
			}
			to := memberlist.Address{Addr: net.JoinHostPort("127.0.0.1", strconv.Itoa(port)), Name: "other"}
			sent := make(chan error, 1)
			go func() { sent <- m.SendToAddress(to, []byte(strings.Repeat("x", 50))) }() // blocks until it is received
			p := <-other.PacketCh()
			if err := <-sent; err != nil {
				t.Fatal(err)
			}
			if isTrial(p.Buf) || p.Buf[0] == trialMagic[0] {
				t.Errorf("a membership packet begins with % x", p.Buf[:4])
			}
			if err := m.Shutdown(); err != nil {
				t.Fatal(err)
			}
		}
	}
}

func FuzzParseTrial(f *testing.F) {
	k, err := deriveKeys([]byte(keyA))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(trial{kind: trialAsk, length: 100}.encode(k.trial))
	f.Add(trial{kind: trialAck, length: 100}.encode(k.trial))
	f.Add(trial{kind: trialGot, length: 100, got: 7}.encode(k.trial))
	f.Add(trial{kind: trialTold, length: 100, count: Count{Sent: 20, Arrived: 19, Back: 18, Trip: time.Millisecond}}.encode(k.trial))
	f.Add([]byte(trialMagic))
	f.Fuzz(func(t *testing.T, b []byte) {
		p, ok := parseTrial(k.trial, b)
		if !ok {
			return
		}
		same := len(b)
		if asks(p.kind) {
			same = trialShort // the rest only makes it longer
		}
		if made := p.encode(k.trial); len(made) != len(b) || !bytes.Equal(made[:same], b[:same]) {
			t.Errorf("accepted what was never made: % x", b)
		}
	})
}

// relayedNode is a host that nobody can connect to, and which asks relays by itself.
func relayedNode(t *testing.T, ways func(netip.Addr) Ways) node {
	t.Helper()
	n := open(t, "127.0.0.1:0", keyA, "c1")
	n.addr = netip.AddrPortFrom(cluster.RelayedAddr(n.Host()), n.addr.Port())
	n.ways = ways
	run(t, n)
	return n
}

func (n node) keepUplink(t *testing.T, by node) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	up, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		_ = n.KeepUplink(ctx, by.Addr(), func() { close(up) })
	}()
	select {
	case <-up:
	case <-done:
		t.Fatal("no uplink")
	}
	eventually(t, "the relay has it", func() bool { return by.uplinks.of(n.Addr().Addr()) != nil })
	return func() { cancel(); <-done }
}

// TestRelayed: a host that can only connect to others is reached by all, with streams and packets, and what relays pass on
// stays between the two.
func TestRelayed(t *testing.T) {
	t.Parallel()
	one, two := start(t, keyA, "c1"), start(t, keyA, "c1")
	ways := func(netip.Addr) Ways { return Ways{Relays: []netip.AddrPort{one.Addr(), two.Addr()}} }
	far, other, near := relayedNode(t, ways), relayedNode(t, ways), start(t, keyA, "c1")
	near.ways = ways
	far.keepUplink(t, one)
	lost := far.keepUplink(t, two)
	other.keepUplink(t, two)
	for _, n := range []node{far, other, one, two, near} {
		Handle(n.Transport, "echo", func(_ context.Context, from cluster.HostID, b []byte) ([]byte, error) { return append(b, from...), nil })
	}
	large := make([]byte, 100<<10)
	rand.Read(large)
	reach := func(t *testing.T) {
		t.Helper()
		for _, pair := range [][2]node{{near, far}, {one, far}, {two, other}, {far, other}, {other, far}, {far, near}} {
			from, to := pair[0], pair[1]
			got, err := Call[[]byte, []byte](t.Context(), from.Transport, to.Addr(), "echo", large)
			if err != nil || !bytes.Equal(got, append(bytes.Clone(large), from.Host()...)) {
				t.Errorf("%s to %s: %d bytes, %v", from.Addr(), to.Addr(), len(got), err)
			}
			if _, err := from.WritePacket([]byte("hello"), to.Addr()); err != nil {
				t.Error(err)
			}
			if p := receive(t, to); string(p.Data) != "hello" {
				t.Errorf("got %q", p.Data)
			}
			for len(to.Packets()) > 0 { // the second copy
				<-to.Packets()
			}
		}
	}
	reach(t)

	lost()
	eventually(t, "the relay forgets it", func() bool { return two.uplinks.of(far.Addr().Addr()) == nil })
	if _, err := Call[[]byte, []byte](t.Context(), near.Transport, far.Addr(), "echo", nil); err != nil {
		t.Errorf("with one of its relays: %v", err)
	}

	defer one.uplinks.set(far.Addr().Addr(), two.uplinks.of(other.Addr().Addr()))()
	_, err := Call[[]byte, []byte](t.Context(), near.Transport, far.Addr(), "echo", nil)
	if err == nil {
		t.Fatal("another host answers in its place")
	}
	wantText(t, "error", err.Error(), "by way of "+two.Addr().String(), "no connection to the relay")
}

// TestRelayedByNobody: who knows no relay says so, and a cluster without a key relays nothing.
func TestRelayedByNobody(t *testing.T) {
	t.Parallel()
	near := start(t, keyA, "c1")
	nobody := netip.AddrPortFrom(cluster.RelayedAddr("h1"), 7950)
	_, err := near.Dial(t.Context(), nobody, Gossip)
	if err == nil {
		t.Fatal("reached")
	}
	wantText(t, "error", err.Error(), "behind a router", "no host is known")
	if _, err := near.WritePacket([]byte("hello"), nobody); !errors.As(err, new(*net.OpError)) {
		t.Errorf("memberlist doubts no host with %v", err)
	}
	open := start(t, "", "c1")
	if err := start(t, "", "c1").KeepUplink(within(t, time.Minute), open.Addr(), func() { t.Error("it is relayed") }); err == nil {
		t.Error("no error")
	}
}
