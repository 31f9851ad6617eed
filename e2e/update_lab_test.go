//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// An updatedNetwork is a shared network with one container on each host. Each container has TCP connections to the next
// container in both families, which no update may break.
type updatedNetwork struct {
	*stoppedLab
	name     string
	number   int // selects the subnets, which are within plaintextFilter
	boxes    []*box
	interval string // of box flows
}

func (s *site) createShared(t *testing.T, name, args string) {
	t.Helper()
	s.createNetwork(t, name, strings.Fields(args+" -o everywhere=on"), s.Host(1))

	for _, h := range s.Hosts() {
		awaitPrints(t, h, "docker network inspect "+name, "status=0")
	}
}

func (s *site) removeShared(t *testing.T, name string) {
	t.Helper()

	// The network returns if the host has not yet learned that all containers are gone.
	for _, h := range s.Hosts() {
		awaitPrints(t, h, "docker network rm "+name+"; ! docker network inspect "+name, "status=0")
	}
}

// updateNetwork runs isthmus networks update, which must succeed. It returns the Unix time at which the command has ended.
func updateNetwork(t *testing.T, h *lab.Host, args string) (ended string) {
	t.Helper()

	began := time.Now()
	command := []string{"sh", "-ec", "isthmus networks update --yes --timeout 3m " + args + "; date +%s.%N"}

	// On an overloaded machine, the commit can time out. The error then advises repeating the command.
	text, err := h.Exec(t.Context(), command...)
	if err != nil && mayRetry(err) {
		t.Log(err)
		text, err = h.Exec(t.Context(), command...)
	}

	out := strings.Fields(lab.Must(t)(text, err))
	t.Logf("%s took %.1f s", args, time.Since(began).Seconds())

	return out[len(out)-1]
}

func refusesUpdate(t *testing.T, h *lab.Host, args string, texts ...string) {
	t.Helper()
	runScript(t, h, "isthmus networks update --yes "+args, "", false, texts...)
}

func newUpdatedNetwork(t *testing.T, s *site, number int, options string) *updatedNetwork {
	n := &updatedNetwork{stoppedLab: &stoppedLab{homeLAN: &homeLAN{lan: &lan{site: s}}}, name: fmt.Sprint("net", number), number: number}
	n.interval = "100ms"

	s.createShared(t, n.name, fmt.Sprintf("--subnet 10.48.%d.0/24 --ipv6 --subnet fd48:%[1]d::/64 %s", number, options))
	n.boxes = n.runOnEach(t, n.name, n.name, "--network-alias peer")

	for i, b := range n.boxes {
		next := n.boxes[(i+1)%len(n.boxes)]
		n.connect(t, b, []*box{next}, next.ip4, next.ip6)
	}

	n.checkTraffic(t, false)

	return n
}

// connect starts traffic that checkTraffic then checks. Without servers, the traffic must be denied.
func (n *updatedNetwork) connect(t *testing.T, from *box, servers []*box, ips ...string) {
	var destinations []destination
	for _, ip := range ips {
		d := identifyAt(ip, namesOfBoxes(servers)...)
		d.MayPause = true
		destinations = append(destinations, d)
	}

	list, _ := json.Marshal(destinations)
	n.clients = append(n.clients, &flowClient{name: from.name, session: from.begin(t, "box", "flows", "--interval", n.interval, string(list))})
}

func (n *updatedNetwork) update(t *testing.T, args string) {
	t.Helper()
	updateNetwork(t, n.Host(2), n.name+" "+args)
}

func (n *updatedNetwork) remove(t *testing.T) {
	removeBoxes(t, n.boxes...)
	n.removeShared(t, n.name)
}

// checkMTU does not wait, because the MTU must be in force when the command ends.
func (n *updatedNetwork) checkMTU(t *testing.T, want int) {
	t.Helper()

	for _, b := range n.boxes {
		if got := strings.TrimSpace(b.must(t, "cat", "/sys/class/net/eth0/mtu")); got != fmt.Sprint(want) {
			t.Errorf("%s has the MTU %s, want %d", b.name, got, want)
		}
	}
}

// updateAndCapture runs an update, and checks whether the first host sends or receives unencrypted packets afterwards.
func (n *updatedNetwork) updateAndCapture(t *testing.T, args string, wantPlaintext bool) {
	t.Helper()

	wire, err := n.Host(1).Capture(t.Context(), "eth0", "("+plaintextFilter+") and not port 7950") // Path probes come from the control port.
	lab.Must(t)("", err)

	ended := updateNetwork(t, n.Host(2), n.name+" "+args)
	n.checkTraffic(t, false)

	packets, err := wire.Stop(t.Context())
	packets = slices.DeleteFunc(packets, func(line string) bool { return line < ended || !unixTime.MatchString(line) })

	if err != nil || (len(packets) > 0) != wantPlaintext {
		t.Errorf("%d unencrypted packets follow %s (%v):\n%s", len(packets), args, err, strings.Join(packets[:min(10, len(packets))], "\n"))
	}
}

// unixTime matches the first line of a packet. The frame inside a tunnel follows on a line without a time.
var unixTime = regexp.MustCompile(`^\d{10}\.`)

func (n *updatedNetwork) switchEncryption(t *testing.T) {
	n.updateAndCapture(t, "encrypt=wireguard", false)
	n.updateAndCapture(t, "encrypt=off", true)
}

// changeServices adds and removes a service address while connections through another service address continue.
func (n *updatedNetwork) changeServices(t *testing.T) {
	client := n.boxes[0]
	ip4 := fmt.Sprintf("10.48.%d.200", n.number)
	ip6 := fmt.Sprintf("fd48:%d::200", n.number)

	n.update(t, "mtu=1340 vip.peer="+ip4+","+ip6)
	n.checkMTU(t, 1340)

	if answer := client.must(t, "box", "lookup", "peer"); !strings.Contains(answer, ip4) {
		t.Errorf("the name of the service resolves to %s", answer)
	}

	n.connect(t, client, n.boxes, ip4, ip6)
	n.checkTraffic(t, false)

	n.update(t, fmt.Sprintf("fast=off vip.second=10.48.%d.201", n.number))
	n.update(t, "--unset fast,mtu,vip.second")
	n.checkTraffic(t, false)
}

// changeLists sets, replaces and removes the default lists.
func (n *updatedNetwork) changeLists(t *testing.T) {
	server := run(t, n.Host(1), "server", n.name, "--network-alias", "peer")
	guest := run(t, n.Host(2), "guest", n.name)
	peer := n.boxes[1]

	n.update(t, "allow_from=peer,guest")
	checkAttempts(t, allowed(guest, server.ip6, "tcp:7000"))

	n.update(t, "allow_from=peer,another allow_to=peer")
	checkAttempts(t, denied(guest, server.ip4, "tcp:7000"), denied(guest, server.ip6, "udp"), denied(peer, guest.ip4, "udp"))
	n.checkTraffic(t, false)

	n.update(t, "--unset allow_from --unset allow_to")
	checkAttempts(t, allowed(guest, server.ip4, "tcp:7000"), allowed(peer, guest.ip6, "udp"))
	removeBoxes(t, server, guest)
}
