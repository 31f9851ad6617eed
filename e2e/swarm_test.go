//go:build e2e

package e2e

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// A service is a Swarm service with its own network.
type service struct {
	*site
	image, name, network string
	config               []string // network options, the same on each node
}

// The replicas fill both nodes, so that a rebooted node gets its tasks back.
const replicas, perNode = 4, 2

// TestSwarm follows docs/swarm.md with a VXLAN network and a macvlan network at the same time.
func TestSwarm(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	before := snapshots(t, s)
	if err := s.Swarm(t.Context()); err != nil {
		t.Fatal(err)
	}
	image := lab.Must(t)(s.PushImage(t.Context()))
	services := []*service{
		{s, image, "web", "app", []string{"--subnet", "10.32.0.0/16"}},
		{s, image, "printer", "lan", slices.Concat(lanArgs, []string{"-o", "mode=macvlan", "-o", "parent=eth0"})},
	}
	all := func(do func(*service, *testing.T)) func(*testing.T) {
		return func(t *testing.T) {
			for _, v := range services {
				do(v, t)
			}
		}
	}
	runParts(t, []part{
		{"create", all((*service).create)},
		{"reach", all((*service).reach)},
		{"attach", all((*service).attach)},
		{"virtual-address", func(t *testing.T) { virtualAddress(t, services[0]) }},
		{"scale", all((*service).scale)},
		{"reboot", func(t *testing.T) {
			if err := s.Host(2).Reboot(t.Context()); err != nil {
				t.Fatal(err)
			}
			all((*service).reach)(t)
		}},
		{"remove", all((*service).remove)},
		{"nothing-left", func(t *testing.T) { nothingLeft(t, s, before) }},
	})
}

// create creates the network and starts the service, as a user would.
func (v *service) create(t *testing.T) {
	for _, h := range v.Hosts() {
		docker(t, h, slices.Concat([]string{"network", "create", "--config-only", "--ipam-driver", driverName}, v.config, []string{v.network + "-config"})...)
	}
	manager := v.Host(1)
	docker(t, manager, "network", "create", "-d", driverName, "--scope", "swarm", "--config-from", v.network+"-config", "--attachable", v.network)
	docker(t, manager, "service", "create", "--detach", "--name", v.name, "--network", v.network,
		"--replicas", fmt.Sprint(replicas), "--replicas-max-per-node", fmt.Sprint(perNode),
		"--hostname", "{{.Service.Name}}-{{.Task.Slot}}", v.image, "box", "serve")
}

// tasks waits until the service has n running containers, and returns them.
func (v *service) tasks(t *testing.T, n int) []*box {
	t.Helper()
	var boxes []*box
	eventually(t, time.Minute, func() error {
		boxes = nil
		for _, h := range v.Hosts() {
			out, err := h.Docker(t.Context(), "ps", "--filter", "label=com.docker.swarm.service.name="+v.name, "--format", "{{.Names}}")
			if err != nil {
				return err
			}
			for name := range strings.FieldsSeq(out) {
				b := &box{host: h, name: name, network: v.network}
				if err := b.inspect(t.Context()); err != nil {
					return err
				}
				boxes = append(boxes, b)
			}
		}
		if len(boxes) != n {
			printed, _ := v.Host(1).Docker(t.Context(), "service", "ps", "--no-trunc", v.name)
			return fmt.Errorf("%s has %d containers, want %d:\n%s", v.name, len(boxes), n, printed)
		}
		return nil
	})
	return boxes
}

// reach checks that the tasks run on both nodes, have distinct addresses and reach each other, and that the service
// names resolve to all tasks.
func (v *service) reach(t *testing.T) {
	boxes := v.tasks(t, replicas)
	wantDistinctAddrs(t, boxes)
	v.checkNames(t, boxes[0], boxes)
	for _, b := range boxes { // the task web.1.ID has the host name web-1
		slot := strings.Split(b.name, ".")[1]
		resolves(t, boxes[0], v.name+"-"+slot, b)
	}
	on := map[*lab.Host]int{}
	for _, from := range boxes {
		on[from.host]++
		var others []string
		for _, to := range boxes {
			if to != from {
				others = append(others, to.ip4)
			}
		}
		eventually(t, 10*time.Second, func() error { return execFunc(from.exec).reaches(t, others...) })
	}
	if len(on) != len(v.Hosts()) {
		t.Errorf("%s runs on %d nodes, want all", v.name, len(on))
	}
}

// checkNames checks that the service names resolve to the given tasks in a container.
func (v *service) checkNames(t *testing.T, by *box, tasks []*box) {
	t.Helper()
	resolves(t, by, v.name, tasks...)
	resolves(t, by, "tasks."+v.name, tasks...)
	// These answers come from Docker's resolver, whose TTL of ten minutes isthmus must shorten.
	want := "A NOERROR" + strings.Repeat(" 2", len(tasks))
	for _, transport := range []string{"--tcp=false", "--tcp"} {
		eventually(t, 10*time.Second, func() error {
			if got := by.must(t, "box", "query", "--ttl", "--type", "A", transport, v.name, "tasks."+v.name); got != want+"\n"+want {
				return fmt.Errorf("%s gets these TTLs for %s with %s:\n%s", by.name, v.name, transport, got)
			}
			return nil
		})
	}
}

var answered = regexp.MustCompile(`(?m)^Address: ([0-9.]+)$`)

// resolves waits until a name resolves to exactly the given containers. Engines exchange names only after a container
// has started.
func resolves(t *testing.T, by *box, name string, as ...*box) {
	t.Helper()
	var want []string
	for _, b := range as {
		want = append(want, b.ip4)
	}
	slices.Sort(want)
	eventually(t, 20*time.Second, func() error {
		out, err := by.exec(t.Context(), "nslookup", "-type=a", name)
		if err != nil {
			return err
		}
		var got []string
		for _, m := range answered.FindAllStringSubmatch(out, -1) {
			got = append(got, m[1])
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			return fmt.Errorf("%s gets %v for %s, want %v", by.name, got, name, want)
		}
		return nil
	})
}

// attach checks that a standalone container resolves the service, and that tasks resolve the container.
func (v *service) attach(t *testing.T) {
	guest := run(t, v.Host(2), "guest", v.network)
	defer removeBoxes(t, guest)
	tasks := v.tasks(t, replicas)
	v.checkNames(t, guest, tasks)
	resolves(t, tasks[0], guest.name, guest) // the task is on the other node
	eventually(t, 10*time.Second, func() error { return execFunc(tasks[0].exec).reaches(t, guest.ip4) })
}

// scale checks that the names follow the tasks when the service is scaled.
func (v *service) scale(t *testing.T) {
	for _, n := range []int{1, replicas} {
		docker(t, v.Host(1), "service", "scale", "--detach", fmt.Sprintf("%s=%d", v.name, n))
		tasks := v.tasks(t, n)
		v.checkNames(t, tasks[0], tasks)
	}
}

// remove removes the service and its network. It leaves the config-only network, which engines before 28.1 consider in
// use after a node with tasks was rebooted. That network has no kernel state.
func (v *service) remove(t *testing.T) {
	docker(t, v.Host(1), "service", "rm", v.name)
	v.tasks(t, 0)
	docker(t, v.Host(1), "network", "rm", v.network)
}

// virtualAddress checks that a container in both an isthmus network and a Swarm overlay resolves a service on the
// overlay to its virtual IP.
func virtualAddress(t *testing.T, beside *service) {
	manager := beside.Host(1)
	docker(t, manager, "network", "create", "-d", "overlay", "--attachable", "overlay")
	docker(t, manager, "service", "create", "--detach", "--name", "virtual", "--network", "overlay", beside.image, "box", "serve")
	guest := run(t, manager, "guest", beside.network)
	docker(t, manager, "network", "connect", "overlay", guest.name)
	address := strings.TrimSpace(docker(t, manager, "service", "inspect", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}", "virtual"))
	address, _, _ = strings.Cut(address, "/")
	resolves(t, guest, "virtual", &box{ip4: address})
	resolves(t, guest, beside.name, beside.tasks(t, replicas)...)
	removeBoxes(t, guest)
	docker(t, manager, "service", "rm", "virtual")
	eventually(t, time.Minute, func() error {
		_, err := manager.Docker(t.Context(), "network", "rm", "overlay")
		return err
	})
}
