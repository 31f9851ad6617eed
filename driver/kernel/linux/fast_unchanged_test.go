//go:build kernel

package linux_test

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// TestLinuxFastUnchangedLinks checks that skipping the interfaces that ChangedLinks omits has the same result as checking
// all interfaces, after random changes to them and to their bridge.
func TestLinuxFastUnchangedLinks(t *testing.T) {
	t.Parallel()

	const (
		containers = 4
		create     = "ip link add is-pN group 26995 master is-g1 up type veth peer name is-eN"
		limit      = " root tbf rate 8mbit burst 64k latency 50ms"
	)

	s := newSpace(t)
	run := func(command string, n int) { s.sh("%s", strings.ReplaceAll(command, "N", fmt.Sprint(n))) }

	s.sh("ip link add is-g1 group 26995 type bridge; ip link add is-marker group 26995 type bridge")
	for n := range containers {
		run(create, n)
	}

	k := s.open()
	watching := make(chan struct{}, 1)

	var watcher sync.WaitGroup
	watcher.Go(func() { _ = k.Watch(t.Context(), watching) })
	t.Cleanup(watcher.Wait)
	<-watching

	// result describes the status and the programs of each interface.
	result := func(isUnchanged func(dev string) bool) (out []string) {
		var links []kernel.FastLink
		for n := range containers {
			dev := fmt.Sprint("is-p", n)
			links = append(links, kernel.FastLink{Dev: dev, Kind: kernel.Veth, Unchanged: isUnchanged(dev)})
		}

		got, err := k.SetFastLinks(t.Context(), links)
		if err != nil || len(got) != containers {
			t.Fatalf("%v: %v", got, err)
		}

		for _, l := range got {
			out = append(out, fmt.Sprintf("%s: %d programs %s", l.Dev, s.programs(l.Dev), l.DisabledReason))
		}

		return out
	}

	changes := []string{
		"tc qdisc del dev is-pN root || tc qdisc add dev is-pN" + limit,
		"tc qdisc del dev is-g1 root || tc qdisc add dev is-g1" + limit,
		"tc qdisc del dev is-g1 root || true",
		"tc qdisc replace dev is-pN clsact; tc filter add dev is-pN egress prio 1 u32 match u32 0 0",
		"tc qdisc del dev is-pN clsact || true",
		"ip link set is-pN nomaster",
		"ip link set is-pN master is-g1",
		"ip link del is-pN; " + create,
	}

	random := rand.New(rand.NewPCG(3, 4))
	for step := range fullOrShort(100, 25) {
		change := changes[random.IntN(len(changes))]
		run(change, random.IntN(containers))

		// Notifications arrive in order, so the marker's new name follows those of the change.
		marker := fmt.Sprint("is-m", step)
		s.sh("ip link set is-marker name %[1]s; ip link set %[1]s name is-marker", marker)

		changed := map[string]bool{}
		await(t, "the notifications", func() error {
			more, _ := k.ChangedLinks()
			maps.Copy(changed, more)

			if !changed[marker] {
				return errors.New("the marker has not changed")
			}
			return nil
		})

		partial := result(func(dev string) bool { return !changed[dev] })
		complete := result(func(string) bool { return false })

		if !slices.Equal(partial, complete) {
			t.Fatalf("step %d, %s:\n got %q\nwant %q", step, change, partial, complete)
		}
	}
}
