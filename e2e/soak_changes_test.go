//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// The following faults are deliberate changes that operators make while the cluster is in use.

// engineOff stops an engine, and with it the plugin, until the other hosts report the host as offline.
func (k *soaker) engineOff(ctx context.Context, h *lab.Host) error {
	if err := h.StopEngine(uncanceled); err != nil {
		return err
	}
	wants := onAllHosts(k.site.Hosts(), offlinePattern(h))
	delete(wants, h)
	if _, err := h.Exec(uncanceled, "pidof", "isthmus"); err == nil {
		clear(wants) // a busy engine exits after 15 s without stopping its plugins
	}
	return k.expectFault(ctx, wants, func() error { return h.StartEngine(uncanceled) })
}

// move makes one host bootstrap a new cluster with the same subnet, and makes a second host join it. Both then return
// to the original cluster.
func (k *soaker) move(r *rand.Rand) error {
	drawn := r.Perm(len(k.site.Hosts()))
	first, follower := k.site.Host(1+drawn[0]), k.site.Host(1+drawn[1])
	for _, h := range []*lab.Host{first, follower} {
		k.setRemoved(h, true)
		k.busy[h.Index-1].Lock()
		defer k.busy[h.Index-1].Unlock()
		if err := k.clear(h); err != nil {
			return err
		}
	}
	// Isolate the host after the reset, or it would rejoin its previous cluster.
	if _, err := first.Exec(uncanceled, "isthmus", "reset"); err != nil {
		return err
	}
	if err := k.site.Isolate(first.Index); err != nil {
		return err
	}
	if err := swapState(uncanceled, first, func() error {
		_, err := first.Docker(uncanceled, "plugin", "set", driverName, "JOIN="+first.Name)
		return errors.Join(err, loseState(uncanceled, first))
	}); err != nil {
		return err
	}
	if err := recreate(uncanceled, first, "soak", soakSubnet); err != nil {
		return fmt.Errorf("%s founds a cluster: %w", first.Name, err)
	}
	if err := k.site.Heal(); err != nil {
		return err
	}
	if err := k.change(follower, "JOIN="+first.Name, first, follower); err != nil {
		return err
	}
	var boxes []*box
	for _, h := range []*lab.Host{first, follower} {
		b, err := start(uncanceled, h, "moved-"+h.Name, "soak")
		if err != nil {
			return err
		}
		boxes = append(boxes, b)
	}
	if err := retry(30*time.Second, time.Second, func() error {
		_, err := boxes[1].exec(uncanceled, "box", "tcp", boxes[0].ip4)
		return err
	}); err != nil {
		return err
	}
	var former []string
	for _, h := range k.site.Hosts() {
		if h != first && h != follower {
			former = append(former, h.Name)
		}
	}
	for _, h := range []*lab.Host{follower, first} { // the only voter leaves last
		if err := k.clear(h); err != nil {
			return err
		}
		if err := k.change(h, "JOIN="+strings.Join(former, ","), h); err != nil {
			return err
		}
	}
	for _, h := range []*lab.Host{follower, first} {
		if err := k.join(h, k.site.join()); err != nil {
			return err
		}
	}
	for _, h := range []*lab.Host{first, follower} {
		k.setRemoved(h, false)
	}
	return nil
}

// change moves a host without containers to another cluster, and waits until it reports the given members as alive.
func (k *soaker) change(h *lab.Host, join string, members ...*lab.Host) error {
	if err := swapState(uncanceled, h, func() error {
		_, err := h.Docker(uncanceled, "plugin", "set", driverName, join)
		return err
	}); err != nil {
		return err
	}
	if err := retry(30*time.Second, time.Second, func() error {
		_, err := h.Exec(uncanceled, "isthmus", "reset")
		return err
	}); err != nil {
		return err
	}
	if err := recreate(uncanceled, h, "soak", soakSubnet); err != nil {
		return fmt.Errorf("with %s: %w", join, err)
	}
	return retry(time.Minute, time.Second, func() error {
		for _, m := range members {
			if err := (statusPatterns{h: {alivePattern(m)}}).check(true); err != nil {
				return fmt.Errorf("with %s: %w", join, err)
			}
		}
		return nil
	})
}

// clear removes the containers of a host and waits until the plugin has no endpoints.
func (k *soaker) clear(h *lab.Host) error {
	if err := removeAll(uncanceled, h, "soak"); err != nil {
		return err
	}
	// A rolled-back state can contain endpoints of removed containers for up to settleTime.
	return retry(settleTime, time.Second, func() error {
		out, err := isthmus(uncanceled, h, "status")
		if err == nil && !strings.Contains(out, "endpoints   0 on this host") {
			err = fmt.Errorf("%s has endpoints without a container:\n%s", h.Name, out)
		}
		return err
	})
}

// sameNames starts containers with the same name in two networks. As with Docker's resolver, a client in both networks
// must get the container in the network whose name sorts first, and the other container once the first is removed.
func (k *soaker) sameNames(hosts []*lab.Host) error {
	networks := []string{"names-a", "names-b"}
	for i, name := range networks {
		for _, h := range hosts {
			if _, err := createNetwork(uncanceled, h, name, "--subnet", fmt.Sprintf("10.66.%d.0/24", i)); err != nil {
				return err
			}
		}
	}
	var named []*box
	for i, name := range networks {
		b, err := start(uncanceled, hosts[i], "db-"+name, name, "--network-alias", "db")
		if err != nil {
			return err
		}
		named = append(named, b)
	}
	asker, err := start(uncanceled, hosts[2], "names-asker", networks[1])
	if err == nil {
		_, err = hosts[2].Docker(uncanceled, "network", "connect", networks[0], asker.name)
	}
	if err != nil {
		return err
	}
	for _, b := range named {
		if err := retry(30*time.Second, 500*time.Millisecond, func() error {
			for range 10 { // a single answer may be right by chance
				out, err := asker.exec(uncanceled, "box", "lookup", "db")
				var f lookupResult
				if err == nil {
					err = decode(out, &f)
				}
				if err == nil {
					err = f.is([]string{b.ip4})
				}
				if err != nil {
					return fmt.Errorf("with %s in %s: %w", b.name, b.network, err)
				}
			}
			return nil
		}); err != nil {
			return err
		}
		if _, err := b.host.Docker(uncanceled, "rm", "-f", b.name); err != nil {
			return err
		}
	}
	if _, err := asker.host.Docker(uncanceled, "rm", "-f", asker.name); err != nil {
		return err
	}
	for _, name := range networks {
		for _, h := range hosts {
			if err := removeNetwork(h, name); err != nil {
				return err
			}
		}
	}
	return nil
}

// prune prunes the networks of one host while another host has a stopped container in a network with everywhere=on.
func (k *soaker) prune(hosts []*lab.Host) error {
	idOn := func(h *lab.Host) string { // empty if the network does not exist
		id, _ := h.Docker(uncanceled, "network", "inspect", "-f", "{{.Id}}", "pruned")
		return strings.TrimSpace(id)
	}
	made := func(h *lab.Host, before string) error {
		return retry(time.Minute, 500*time.Millisecond, func() error {
			if now := idOn(h); now == "" || now == before {
				return fmt.Errorf("%s does not make the network, which a container on %s belongs to: it has %q", h.Name, hosts[1].Name, now)
			}
			return nil
		})
	}
	if _, err := createNetwork(uncanceled, hosts[0], "pruned", "-o", "everywhere=on", "--label", "soak=pruned", "--subnet", "10.67.0.0/24"); err != nil {
		return err
	}
	if err := made(hosts[1], ""); err != nil {
		return err
	}
	b, err := start(uncanceled, hosts[1], "pruned-box", "pruned")
	if err != nil {
		return err
	}
	if _, err := b.host.Docker(uncanceled, "stop", "-t", "1", b.name); err != nil {
		return err
	}
	before := idOn(hosts[0])
	if _, err := hosts[0].Docker(uncanceled, "network", "prune", "-f", "--filter", "label=soak=pruned"); err != nil {
		return err
	}
	if err := made(hosts[0], before); err != nil {
		return err
	}
	if _, err := b.host.Docker(uncanceled, "start", b.name); err != nil {
		return err
	}
	if _, err := b.host.Docker(uncanceled, "rm", "-f", b.name); err != nil {
		return err
	}
	if err := removeNetwork(hosts[0], "pruned"); err != nil {
		return err
	}
	return retry(time.Minute, 500*time.Millisecond, func() error {
		for _, h := range k.site.Hosts() {
			if idOn(h) != "" {
				return fmt.Errorf("%s keeps the network that %s removed", h.Name, hosts[0].Name)
			}
		}
		return nil
	})
}

// The following faults are changes that other tools make to a host while its containers exchange traffic with another
// host.

// trafficNetworks are the options of the networks that carry this traffic.
var trafficNetworks = []string{"-o mode=host-gw", "-o mode=vxlan", "-o mode=host-gw -o encrypt=wireguard"}

const (
	trafficBytes       = 500_000 // per connection and direction
	trafficConnections = 6       // sequential, from four source ports
	trafficTime        = time.Minute
)

// trafficPairs has a client on one host and a server on another host in each of trafficNetworks.
type trafficPairs struct {
	hosts []*lab.Host // the client host comes first
	pairs [][2]*box
}

// withTraffic applies a fault to two hosts, and checks the traffic between their containers before and after it.
func (k *soaker) withTraffic(hosts []*lab.Host, fault func(trafficPairs) error) error {
	c := trafficPairs{hosts: hosts, pairs: make([][2]*box, len(trafficNetworks))}
	if err := k.eachPair(c, func(n, i int) error {
		return retry(voterRecoveryTime, time.Second, func() (err error) { // the host may still be recovering from the previous fault
			if c.pairs[n][i], err = startTrafficBox(hosts[i], n); err != nil {
				k.t.Log(err)
			}
			return err
		})
	}); err != nil {
		return err
	}
	if err := c.works(); err != nil {
		return fmt.Errorf("before it: %w", err)
	}
	if err := fault(c); err != nil {
		return err
	}
	if err := c.works(); err != nil {
		return fmt.Errorf("after it: %w", err)
	}
	return k.eachPair(c, func(n, i int) error {
		b := c.pairs[n][i]
		_, err := b.host.Docker(uncanceled, "rm", "-f", b.name)
		return errors.Join(err, removeNetwork(b.host, b.network))
	})
}

// eachPair calls do for each network on both hosts. It blocks all other container starts and stops, which would slow it
// down to minutes.
func (k *soaker) eachPair(c trafficPairs, do func(network, host int) error) error {
	var idle sync.WaitGroup
	for i := range k.busy {
		idle.Go(k.busy[i].Lock)
		defer k.busy[i].Unlock()
	}
	idle.Wait()
	var group errgroup.Group
	for i := range c.hosts {
		group.Go(func() (err error) {
			for n := 0; n < len(c.pairs) && err == nil; n++ {
				err = do(n, i)
			}
			return err
		})
	}
	return group.Wait()
}

func startTrafficBox(h *lab.Host, n int) (*box, error) {
	network := fmt.Sprint("talk-", n)
	if _, err := h.Docker(uncanceled, "network", "inspect", network); err != nil {
		options := append(strings.Fields(trafficNetworks[n]), "--subnet", fmt.Sprintf("10.169.%d.0/24", n))
		if _, err := createNetwork(uncanceled, h, network, options...); err != nil {
			return nil, err
		}
	}
	name := network + "-" + h.Name
	b, err := start(uncanceled, h, name, network, "--sysctl", "net.ipv4.ip_local_port_range=40000 40003", "--sysctl", "net.ipv4.tcp_max_tw_buckets=0")
	if err != nil {
		h.Docker(uncanceled, "rm", "-f", name)
	}
	return b, err
}

// works waits until a whole series of connections succeeds in each network.
func (c trafficPairs) works() error {
	for _, pair := range c.pairs {
		if err := retry(trafficTime, time.Second, func() error { return sendTraffic(pair) }); err != nil {
			return err
		}
	}
	return nil
}

func sendTraffic(pair [2]*box) error {
	one := fmt.Sprintf("box tcp --size %d --timeout %s %s\n", trafficBytes, timeoutFor(5*time.Second), pair[1].ip4)
	_, err := pair[0].exec(uncanceled, "sh", "-ec", strings.Repeat(one, trafficConnections))
	return err
}

// links returns the host interfaces that the clients' packets cross: one for each client, followed by the uplink.
func (c trafficPairs) links() (names []string, err error) {
	for _, pair := range c.pairs {
		index, err := pair[0].exec(uncanceled, "sh", "-ec", "set -- $(ip -o -4 addr | grep -F ' "+pair[0].ip4+"/'); cat /sys/class/net/$2/iflink")
		if err != nil {
			return nil, err
		}
		var name string
		err = retry(trafficTime, time.Second, func() (err error) { // a dump can miss interfaces while others are added or removed
			name, err = c.hosts[0].Exec(uncanceled, "sh", "-ec", "ip -o link 2>&1 | grep -oP '^"+strings.TrimSpace(index)+`: \K[^:@]+'`)
			return err
		})
		if err != nil {
			return nil, err
		}
		names = append(names, strings.Fields(name)[0])
	}
	return append(names, "eth0"), nil
}

// atLinks runs a script on the client host for each of the given interfaces, whose name is in $l.
func (c trafficPairs) atLinks(links []string, script string) error {
	return runOn(c.hosts[0], "for l in "+strings.Join(links, " ")+"; do "+script+"; done")
}

// vpn brings two kinds of VPN up and down. The plugin restarts while the second VPN is up.
func (k *soaker) vpn(c trafficPairs, r *rand.Rand, rest pauseFunc) error {
	h := c.hosts[0]
	for n, i := range r.Perm(len(vpns))[:2] {
		k.t.Logf("VPN on %s: %s", h.Name, vpns[i].name)
		err := runOn(h, vpns[i].up)
		if err != nil {
			return err
		}
		if n == 0 {
			rest(6*time.Second, 10*time.Second)
		} else {
			err = swapState(uncanceled, h, func() error { return nil })
		}
		stays := retry(trafficTime, time.Second, func() error { return hasUnderlay(uncanceled, h, "eth0", h.IP().String()) })
		if err := errors.Join(err, stays, c.works(), runOn(h, vpns[i].down)); err != nil {
			return err
		}
	}
	return nil
}

// strict makes the firewalls of both hosts drop packets that conntrack considers invalid or unexpected.
func (c trafficPairs) strict() error {
	rules := func(verb string) error {
		script := fmt.Sprintf(`for chain in DOCKER-USER INPUT; do
			iptables -w %[1]s $chain -m conntrack --ctstate INVALID -j DROP
			iptables -w %[1]s $chain -p tcp ! --syn -m conntrack --ctstate NEW -j DROP
			done`, verb)
		return errors.Join(runOn(c.hosts[0], script), runOn(c.hosts[1], script))
	}
	return errors.Join(rules("-I"), c.works(), rules("-D"))
}

// programs attaches third-party programs to the interfaces, first with tcx and then also as tc filters. isthmus must
// leave them in place.
func (c trafficPairs) programs() error {
	links, err := c.links()
	if err != nil {
		return err
	}
	tool := c.hosts[0].Command(uncanceled, append([]string{"box", "bystander"}, links...)...)
	tool.Stderr = os.Stderr
	in, errIn := tool.StdinPipe()
	out, errOut := tool.StdoutPipe()
	if err := errors.Join(errIn, errOut, tool.Start()); err != nil {
		return err
	}
	var attached int
	if _, err := fmt.Fscan(out, &attached); err != nil {
		return errors.Join(err, in.Close(), tool.Wait())
	}
	stay := func() error {
		all, err := c.hosts[0].Exec(uncanceled, "box", "programs")
		if err == nil && strings.Count(all, "bystander") != attached {
			err = fmt.Errorf("another tool had %d programs:\n%s", attached, all)
		}
		return err
	}
	return errors.Join(
		c.works(),
		c.atLinks(links, "tc qdisc replace dev $l clsact; for at in ingress egress; do tc filter add dev $l $at pref 77 u32 match u32 0 0 classid 1:1; done"),
		c.works(),
		retry(trafficTime, time.Second, stay), in.Close(), tool.Wait(),
		c.atLinks(links, "for at in ingress egress; do tc filter del dev $l $at pref 77; done; tc qdisc del dev $l clsact"),
	)
}

// limits limits the bandwidth in both directions, first on the clients' interfaces and then on the uplink. No traffic
// may bypass the limits.
func (c trafficPairs) limits() error {
	const tbf = " root tbf rate 200mbit burst 256k latency 200ms"
	links, err := c.links()
	if err != nil {
		return err
	}
	for _, links := range [][]string{links[:len(c.pairs)], links[len(c.pairs):]} {
		if err := errors.Join(
			runOn(c.hosts[0], "ip link add limit0 up type ifb; tc qdisc add dev limit0"+tbf),
			c.atLinks(links, "tc qdisc add dev $l"+tbf+"; tc qdisc replace dev $l clsact; "+
				"tc filter add dev $l ingress pref 77 u32 match u32 0 0 action mirred egress redirect dev limit0"),
		); err != nil {
			return err
		}
		for i, pair := range c.pairs {
			err = errors.Join(err, retry(trafficTime, time.Second, func() error { return limitedAt(pair, links[i%len(links)], "limit0") }))
		}
		if err := errors.Join(err, c.atLinks(links, "tc qdisc del dev $l clsact; tc qdisc del dev $l root"), runOn(c.hosts[0], "ip link del limit0")); err != nil {
			return err
		}
	}
	return nil
}

// limitedAt checks that the qdiscs of the given interfaces count all traffic of a pair.
func limitedAt(pair [2]*box, links ...string) error {
	counted := map[string]int{}
	count := func(sign int) error {
		for _, l := range links {
			out, err := pair[0].host.Exec(uncanceled, "tc", "-s", "qdisc", "show", "dev", l, "root")
			_, sent, _ := strings.Cut(out, "Sent ")
			var n int
			if _, failed := fmt.Sscan(sent, &n); failed != nil {
				return fmt.Errorf("read the qdisc of %s in %q: %w", l, out, errors.Join(err, failed))
			}
			counted[l] += sign * n
		}
		return nil
	}
	if err := errors.Join(count(-1), sendTraffic(pair), count(1)); err != nil {
		return err
	}
	for l, n := range counted {
		if n < trafficBytes*trafficConnections {
			return fmt.Errorf("in %s, the limit at %s saw %d of %d bytes", pair[0].network, l, n, trafficBytes*trafficConnections)
		}
	}
	return nil
}
