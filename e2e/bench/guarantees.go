package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// The times that the README guarantees.
const (
	repairLimit    = 15 * time.Second
	interfaceLimit = time.Minute // for the repair of a container's own interface
	responseLimit  = 10 * time.Second
)

// deletions are shell commands that delete an object of isthmus, and that succeed once the object exists again.
var deletions = []struct {
	name           string
	limit          time.Duration
	remove, exists string
}{
	{"VXLAN device", repairLimit, "ip link delete is-v4096", "ip link show up type vxlan | grep is-v4096"}, // of the first network
	{"route", repairLimit, "block=$(ip route show root 10.64.0.0/16 | grep -m1 via | cut -d' ' -f1); ip route delete $block", "ip route show $block | grep via"},
	{"nftables table", repairLimit, "nft delete table inet isthmus", "nft list table inet isthmus"},
	{"rule in Docker's FORWARD chain", repairLimit, "iptables -F FORWARD", "iptables -S FORWARD | grep isthmus"},
	{"container interface", interfaceLimit, inContainer + "ip link delete eth0", inContainer + "ip address show up | grep 10.61."},
}

const inContainer = "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' web) "

// guarantees measures the longest repair of each kind, and the responses to requests that cannot be served.
func guarantees(ctx context.Context, o options) (err error) {
	l, down, err := up(ctx, 2)
	if err != nil {
		return err
	}
	defer down(&err)

	if err := prepareGuarantees(ctx, l, o.plugin); err != nil {
		return err
	}

	h := l.Host(2)
	fmt.Print("\n| Event | Longest time | Guarantee |\n|---|---|---|\n")

	for _, d := range deletions {
		script := fmt.Sprintf("%s; until %s; do sleep 0.02; done", d.remove, d.exists)

		err := printLongest("Repair of a deleted "+d.name, d.limit, o.rounds, func() error {
			_, err := h.Exec(ctx, "timeout", "120", "sh", "-ec", script)
			return err
		})
		if err != nil {
			return err
		}
	}

	return measureRefusals(ctx, l, h)
}

func prepareGuarantees(ctx context.Context, l *lab.Lab, plugin string) error {
	ref, err := l.PushPlugin(ctx, plugin)
	if err != nil {
		return err
	}
	if err := install(ctx, l.Hosts(), ref); err != nil {
		return err
	}

	create := "network create -d " + driver + " --ipam-driver " + driver
	for _, h := range l.Hosts() {
		for _, command := range []string{
			create + " --subnet 10.61.0.0/16 -o gateway=distributed app",
			create + " --subnet 10.62.0.0/24 -o mode=macvlan -o parent=eth0 --ipam-opt dhcp=on lan",
			create + " --subnet 10.64.0.0/16 -o mode=host-gw direct",
			"run -d --network direct " + lab.Image + " box serve",
			"run -d --name web --network app " + lab.Image + " box serve",
		} {
			if _, err := h.Docker(ctx, strings.Fields(command)...); err != nil {
				return err
			}
		}
	}

	return nil
}

// measureRefusals isolates a host that is not a voter. The times include those of the docker command.
func measureRefusals(ctx context.Context, l *lab.Lab, h *lab.Host) error {
	refused := func(call, command string) func() error {
		return func() error {
			if _, err := h.Docker(ctx, strings.Fields(command)...); err == nil || !strings.Contains(err.Error(), call) {
				return fmt.Errorf("docker %s: got %v, want an error from %s", command, err, call)
			}
			return nil
		}
	}

	if err := l.Isolate(h.Index); err != nil {
		return err
	}

	const rounds = 3
	create := "network create -d " + driver + " --ipam-driver " + driver + " --subnet 10.63.0.0/24 new"
	start := "run --rm --network lan " + lab.Image + " true"

	return errors.Join(
		printLongest("Refusal of a network without a quorum", responseLimit, rounds, refused("RequestPool", create)),
		printLongest("Refusal of a container without a DHCP server", responseLimit, rounds, refused("RequestAddress", start)),
	)
}

// printLongest prints a row with the longest of several runs, and fails if that run has exceeded the limit.
func printLongest(event string, limit time.Duration, rounds int, run func() error) error {
	var longest time.Duration
	for range rounds {
		begin := time.Now()
		if err := run(); err != nil {
			return err
		}

		longest = max(longest, time.Since(begin))
	}

	fmt.Printf("| %s | %.1f s | %.0f s |\n", event, longest.Seconds(), limit.Seconds())

	if longest > limit {
		return fmt.Errorf("%s: took %.1f s, but the README guarantees %.0f s", event, longest.Seconds(), limit.Seconds())
	}

	return nil
}
