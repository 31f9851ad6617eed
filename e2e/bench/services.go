package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// The size of the network in which changes of backends are measured.
const (
	serviceCount    = 20
	serviceClients  = 100
	serviceBackends = 50
)

// serviceAddr returns the address of the service with a number. The service is named s0, s1 and so on.
func serviceAddr(n int) netip.Addr { return netip.AddrFrom4([4]byte{10, 61, 200, byte(n)}) }

// services measures the CPU time per round trip to a service address, and how fast clients learn of changed backends.
func services(ctx context.Context, o options) (err error) {
	l, down, err := up(ctx, 2)
	if err != nil {
		return err
	}
	defer down(&err)

	ref, err := l.PushPlugin(ctx, o.plugin)
	if err != nil {
		return err
	}
	if err := install(ctx, l.Hosts(), ref); err != nil {
		return err
	}

	var vips string
	for n := range serviceCount {
		vips += fmt.Sprintf(" vip.s%d=%s", n, serviceAddr(n))
	}

	for _, h := range l.Hosts() {
		if err := errors.Join(createWith(ctx, h, "app", "10.61.0.0/16", vips), createWith(ctx, h, "plain", "10.62.0.0/16", "")); err != nil {
			return err
		}
	}

	if err := serviceCosts(ctx, o, l); err != nil {
		return err
	}

	return backendChanges(ctx, o, l)
}

func serviceCosts(ctx context.Context, o options, l *lab.Lab) error {
	var paths []*path
	for _, c := range []struct{ name, network, server string }{
		{"direct, in a network without services", "plain", ""},
		{"direct, in a network with services", "app", ""},
		{"to a service address", "app", ",alias=s1"},
	} {
		p, err := containerPath(ctx, l.Hosts(), c.name, c.network, "", c.server)
		if err != nil {
			return err
		}

		paths = append(paths, p)
	}

	paths[2].ends[1].service = serviceAddr(1)
	if err := awaitNames(endsOf(paths)); err != nil {
		return err
	}

	return printCosts(ctx, o, l, "Service addresses", paths)
}

// backendChanges pauses and resumes one backend, and measures the time until nftables has changed in all clients.
func backendChanges(ctx context.Context, o options, l *lab.Lab) error {
	progress("starting the backends and the clients")

	for n := range serviceBackends {
		name := fmt.Sprint("backend", n)
		if _, err := l.Host(1).Docker(ctx, "run", "-d", "--name", name, "--hostname", name, "--network", "name=app,alias=s0", lab.Image, "box", "serve"); err != nil {
			return err
		}
	}

	var clients []*os.File
	for range serviceClients {
		ns, err := startClient(ctx, l.Host(2))
		if err != nil {
			return err
		}
		defer ns.Close()

		clients = append(clients, ns)
	}

	var seconds []float64
	for round := range o.rounds {
		if err := checkBackends(clients, serviceBackends-round%2); err != nil {
			return err
		}
		if err := sleep(ctx, 3*time.Second); err != nil { // The plugins finish the previous change.
			return err
		}

		took, err := timeChange(clients, func() error {
			_, err := l.Host(1).Docker(ctx, []string{"pause", "unpause"}[round%2], "backend0")
			return err
		})
		if err != nil {
			return err
		}

		seconds = append(seconds, took.Seconds())
	}

	fmt.Printf("A change of %d backends reaches %d clients after %s s, and at most %.2f s.\n", serviceBackends, serviceClients, spread(seconds, "%.2f"), slices.Max(seconds))

	return nil
}

// startClient starts a container, and returns its network namespace.
func startClient(ctx context.Context, h *lab.Host, args ...string) (*os.File, error) {
	id, err := h.Docker(ctx, slices.Concat([]string{"run", "-d", "--network", "app"}, args, []string{lab.Image, "sleep", "100000"})...)
	if err != nil {
		return nil, err
	}

	path, err := h.Docker(ctx, "inspect", "-f", "{{.NetworkSettings.SandboxKey}}", id)
	if err != nil {
		return nil, err
	}

	return os.Open(h.Path(strings.TrimPrefix(path, "/var")))
}

// checkBackends opens connections from each client, and checks how many different backends answer.
func checkBackends(clients []*os.File, want int) error {
	seen := map[string]bool{}

	request := func() error {
		c, err := net.DialTimeout("tcp", netip.AddrPortFrom(serviceAddr(0), 80).String(), 10*time.Second)
		if err != nil {
			return err
		}
		defer c.Close()

		c.SetDeadline(time.Now().Add(10 * time.Second))
		fmt.Fprint(c, "GET / HTTP/1.0\r\n\r\n")
		reply, err := io.ReadAll(c)
		seen[string(backendName.Find(reply))] = true

		return err
	}

	for _, ns := range slices.Repeat(clients, 10) {
		if err := sandbox.Enter(int(ns.Fd()), request); err != nil {
			return err
		}
	}

	if len(seen) != want {
		return fmt.Errorf("%d backends have answered, want %d", len(seen), want)
	}

	return nil
}

var backendName = regexp.MustCompile(`backend\d+`)

// timeChange returns the time from the start of change until each client has had an nftables transaction.
func timeChange(clients []*os.File, change func() error) (time.Duration, error) {
	var monitors []*netlink.Conn
	for _, ns := range clients {
		c, err := netlink.Dial(unix.NETLINK_NETFILTER, &netlink.Config{NetNS: int(ns.Fd()), Groups: 1 << (unix.NFNLGRP_NFTABLES - 1)})
		if err != nil {
			return 0, err
		}
		defer c.Close()

		monitors = append(monitors, c)
	}

	start := time.Now()
	if err := change(); err != nil {
		return 0, err
	}

	for _, c := range monitors {
		c.SetDeadline(start.Add(time.Minute))
		if _, err := c.Receive(); err != nil {
			return 0, fmt.Errorf("wait for the rules of a client to change: %w", err)
		}
	}

	return time.Since(start), nil
}
