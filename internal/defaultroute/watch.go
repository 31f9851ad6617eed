package defaultroute

import (
	"context"
	"errors"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// mountInterval is shorter than the time that Docker needs between mounting a sandbox and starting its container.
const mountInterval = 15 * time.Millisecond

// Watch calls changed once a sandbox exists, and after each change of its routes, until ctx is canceled. It keeps the network
// namespace alive for that time.
func (r Router) Watch(ctx context.Context, path string, changed func()) error {
	events, err := r.subscribe(path)
	for errors.Is(err, ErrNoSandbox) {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(mountInterval):
			events, err = r.subscribe(path)
		}
	}
	if err != nil {
		return err
	}

	stop := context.AfterFunc(ctx, events.Close)

	for err == nil {
		changed()
		_, _, err = events.Receive()
	}

	if !stop() {
		return nil
	}

	events.Close()

	return err
}

func (r Router) subscribe(path string) (events *nl.NetlinkSocket, err error) {
	err = r.inside(path, func() (err error) {
		events, err = nl.Subscribe(unix.NETLINK_ROUTE, unix.RTNLGRP_IPV4_ROUTE, unix.RTNLGRP_IPV6_ROUTE)

		return err
	})

	return events, err
}

// inside runs fn in the network namespace of a sandbox.
func (r Router) inside(path string, fn func() error) error {
	ns, err := sandbox.Open(path, r.Dir)
	if errors.Is(err, sandbox.ErrNone) || errors.Is(err, sandbox.ErrUnmounted) {
		return ErrNoSandbox
	}
	if err != nil {
		return err
	}
	defer ns.Close()

	return sandbox.Enter(int(ns.Fd()), fn)
}
