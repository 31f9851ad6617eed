//go:build kernel

package guard

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// container is a network namespace with a resolver that answers every query.
type container struct {
	*testing.T
	*Sandbox
	ns *os.File
}

const dockerAddr = "127.0.0.11:53"

func newContainer(t *testing.T) *container {
	c := &container{T: t}

	made := make(chan error)
	go func() {
		runtime.LockOSThread() // The thread ends with the goroutine.

		err := unix.Unshare(unix.CLONE_NEWNET)
		if err == nil {
			c.ns, err = os.Open("/proc/thread-self/ns/net")
		}
		made <- err
	}()
	c.ok(<-made)
	t.Cleanup(func() { c.ns.Close() })

	c.Sandbox = NewSandbox(fmt.Sprintf("/proc/self/fd/%d", c.ns.Fd()), t.TempDir())
	c.sh("ip link set lo up")
	c.listen("127.0.0.11:4000")
	c.translate("127.0.0.11:4000")

	return c
}

// translate writes Docker's NAT rule.
func (c *container) translate(to string) {
	c.sh(`nft 'add table docker; flush table docker; add chain docker out { type nat hook output priority -100; }
		add rule docker out ip daddr 127.0.0.11 meta l4proto { tcp, udp } th dport 53 dnat to ` + to + `'`)
}

func (c *container) ok(err error) {
	c.Helper()

	if err != nil {
		c.Fatal(err)
	}
}

func (c *container) sh(script string) string {
	c.Helper()

	var out []byte
	err := sandbox.Enter(int(c.ns.Fd()), func() (err error) {
		out, err = exec.Command("sh", "-ec", script).CombinedOutput()
		return err
	})
	if err != nil {
		c.Fatalf("%s: %v\n%s", script, err, out)
	}

	return string(out)
}

func (c *container) listen(addr string) {
	answer := dns.HandlerFunc(func(w dns.ResponseWriter, m *dns.Msg) { _ = w.WriteMsg(new(dns.Msg).SetReply(m)) })
	udp, tcp := &dns.Server{Handler: answer}, &dns.Server{Handler: answer}

	c.ok(sandbox.Enter(int(c.ns.Fd()), func() (err error) {
		if udp.PacketConn, err = net.ListenPacket("udp4", addr); err == nil {
			tcp.Listener, err = net.Listen("tcp4", addr)
		}
		return err
	}))
	c.Cleanup(func() { _, _ = udp.PacketConn.Close(), tcp.Listener.Close() })

	go func() { _ = udp.ActivateAndServe() }()
	go func() { _ = tcp.ActivateAndServe() }()
}

func (c *container) dial(d net.Dialer, network, addr string) *dns.Conn {
	conn := &dns.Conn{}
	c.ok(sandbox.Enter(int(c.ns.Fd()), func() (err error) { conn.Conn, err = d.Dial(network, addr); return err }))
	c.Cleanup(func() { conn.Close() })
	c.ok(conn.SetDeadline(time.Now().Add(30 * time.Second)))

	return conn
}

func query(name string) *dns.Msg { return new(dns.Msg).SetQuestion(name+".", dns.TypeA) }

// expect checks that only the passing names get answers over UDP and TCP, and that the other connections are reset.
func (c *container) expect(addr string, passing, denied []string) {
	c.Helper()

	udp := c.dial(net.Dialer{}, "udp4", addr)
	for _, name := range denied {
		c.ok(udp.WriteMsg(query(name)))
	}

	for _, name := range slices.Concat(passing, denied) {
		tcp := c.dial(net.Dialer{}, "tcp4", addr)
		c.ok(tcp.WriteMsg(query(name)))

		_, err := tcp.ReadMsg()
		if isDenied := slices.Contains(denied, name); errors.Is(err, unix.ECONNRESET) != isDenied || (err != nil && !isDenied) {
			c.Errorf("%s over TCP: %v", name, err)
		}
	}

	for _, name := range passing {
		c.ok(udp.WriteMsg(query(name)))

		if reply, err := udp.ReadMsg(); err != nil || reply.Question[0].Name != name+"." {
			c.Fatalf("%s over UDP: %v, %v", name, reply, err)
		}
	}
}

// TestEveryLength also compares the hash function with that of the kernel, before and after nft has loaded its own listing.
func TestEveryLength(t *testing.T) {
	var n Names
	var passing, denied []string

	for size := 1; size <= 80; size++ {
		name := strings.Repeat("my-db_7.x", 9)[:size-1]
		n.Denied = append(n.Denied, name+"a")
		denied = append(denied, strings.ToUpper(name)+"a")

		if size < maxHashed-1 {
			passing = append(passing, name+"b", name+"a.com")
		}
	}

	c := newContainer(t)
	c.ok(c.Write(n.Rules(), false))
	c.expect(dockerAddr, passing, denied)

	c.sh(`rules=$(nft list ruleset); nft flush ruleset; echo "$rules" | nft -f -`)
	c.expect(dockerAddr, passing, denied)

	if isDenied := c.Denied(); !isDenied(denied[30]) || isDenied(passing[30]) {
		t.Error("the names cannot be read from the kernel")
	}
}

func TestChanges(t *testing.T) {
	c := newContainer(t)
	all := []string{"db", "mq", "near", "near.app", "db.app", "a.b.app", "example.com"}

	for _, step := range []struct {
		names  Names
		denied []string
	}{
		{Names{}, nil},
		{Names{Denied: []string{"db"}}, []string{"db"}},
		{Names{Denied: []string{"mq"}}, []string{"mq"}},
		{Names{Denied: []string{"mq", "db.app"}}, []string{"mq", "db.app"}},
		{Names{Denied: []string{"db"}, Domains: []string{"", "App"}, Allowed: []string{"db", "near", "near.app"}}, []string{"db", "mq", "db.app"}},
		{Names{DeniesAll: true, Allowed: []string{"near"}}, []string{"db", "mq", "near.app", "db.app", "a.b.app", "example.com"}},
		{Names{}, nil},
	} {
		rules := step.names.Rules()
		passing := slices.DeleteFunc(slices.Clone(all), func(name string) bool { return slices.Contains(step.denied, name) })

		c.ok(c.Write(rules, false))
		c.expect(dockerAddr, passing, step.denied)

		c.sh(`rules=$(nft list ruleset); echo "flush ruleset; $rules" | nft -f -`)
		c.expect(dockerAddr, passing, step.denied)

		c.sh("nft flush ruleset")
		c.translate("127.0.0.11:4000")
		c.ok(c.Write(rules, true))
		c.expect(dockerAddr, passing, step.denied)
	}

	if tables := c.sh("nft list tables"); strings.Contains(tables, TableName) {
		t.Errorf("remaining: %s", tables)
	}
}

func TestOtherResolvers(t *testing.T) {
	c := newContainer(t)
	c.ok(c.Write(Names{Denied: []string{"db"}}.Rules(), false))

	c.listen(":5353")
	c.expect("127.0.0.11:5353", []string{"db"}, nil)

	c.listen("127.0.0.1:5354")
	c.translate("127.0.0.1:5354")
	c.expect(dockerAddr, []string{"db"}, nil)

	c.listen("127.0.0.11:4001") // as after a live-restore
	c.translate("127.0.0.11:4001")
	c.expect(dockerAddr, []string{"near"}, []string{"db"})
}

func TestPipelinedQueries(t *testing.T) {
	c := newContainer(t)
	c.ok(c.Write(Names{Denied: []string{"db"}}.Rules(), false))

	var stream []byte
	for _, name := range []string{"near", "db"} {
		message, err := query(name).Pack()
		c.ok(err)
		stream = append(append(stream, 0, byte(len(message))), message...)
	}

	conn := c.dial(net.Dialer{}, "tcp4", dockerAddr)
	_, err := conn.Conn.Write(stream)
	c.ok(err)

	_, err = conn.ReadMsg()
	c.ok(err)

	c.ok(conn.SetDeadline(time.Now().Add(time.Second)))
	if reply, err := conn.ReadMsg(); err == nil {
		t.Errorf("the second query has the answer %v", reply)
	}
}

func TestSuspension(t *testing.T) {
	rules := Names{Denied: []string{"db"}}.Rules()

	c := newContainer(t)
	c.ok(c.Write(rules, false))

	_, err := c.dial(net.Dialer{LocalAddr: &net.UDPAddr{IP: pluginIP}}, "udp4", dockerAddr).Conn.Write(make([]byte, 12))
	c.ok(err)
	c.expect(dockerAddr, []string{"db"}, nil)

	c.ok(NewSandbox(c.box.Path, c.box.Dir).Write(rules, false))
	c.expect(dockerAddr, []string{"near"}, []string{"db"})
}
