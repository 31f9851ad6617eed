package naming

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/names/resolver"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// listenerInterval is the time between two attempts to listen, and between two checks for new networks.
const listenerInterval = time.Second

var errIncomplete = errors.New("the names are not known yet")

// listener answers DNS queries on the address in the setting DNS_LISTEN.
type listener struct {
	service *Service

	mu        sync.Mutex
	names     map[string]string // lowercase network names by Docker network ID; nil until the engine has listed them
	listenErr error
	listErr   error
}

// run serves until ctx is canceled. It retries after errors, because the host may get the address later.
func (l *listener) run(ctx context.Context) error {
	for ctx.Err() == nil {
		l.setListenErr(l.serve(ctx))
		notify.Wait(ctx, nil, listenerInterval)
	}

	return nil
}

func (l *listener) serve(ctx context.Context) error {
	cfg := l.service.cfg

	udp, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(cfg.Listen))
	if err != nil {
		return err
	}

	tcp, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(cfg.Listen))
	if err != nil {
		return errors.Join(err, udp.Close())
	}

	l.setListenErr(nil)

	return resolver.New(resolver.Config{UDP: udp, TCP: tcp, Zone: l.lookup, Log: cfg.Log}).Run(ctx)
}

func (l *listener) setListenErr(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.listenErr = err
}

// followNetworks asks the engine for the names of new networks, which Docker does not pass to drivers.
func (l *listener) followNetworks(ctx context.Context) error {
	for ctx.Err() == nil {
		names := l.networkNames()
		isUnnamed := func(n driver.DockerNetwork) bool { return names[n.ID] == "" }

		var err error
		if names == nil || slices.ContainsFunc(l.service.Driver.DockerNetworks(), isUnnamed) {
			names, err = l.listNetworks(ctx)
		}

		l.mu.Lock()
		l.listErr = err
		if err == nil {
			l.names = names
		}
		l.mu.Unlock()

		select {
		case <-ctx.Done():
		case <-notify.Tick(listenerInterval):
		}
	}

	return nil
}

func (l *listener) listNetworks(ctx context.Context) (map[string]string, error) {
	networks, err := l.service.cfg.Engine.Networks(ctx)

	names := map[string]string{}
	for _, n := range networks {
		names[n.ID] = strings.ToLower(n.Name)
	}

	return names, err
}

func (l *listener) networkNames() map[string]string {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.names
}

// lookup resolves NAME.NETWORK. It never returns a service address, which works only in containers.
func (l *listener) lookup(query string) (addrs []netip.Addr, exists bool, err error) {
	names := l.networkNames()
	if names == nil || !l.service.Resolver.IsComplete() {
		return nil, false, errIncomplete
	}

	for _, n := range l.service.Driver.DockerNetworks() {
		if n.Internal || names[n.ID] == "" {
			continue
		}

		// NXDOMAIN for the name of a network would also deny all names below it (RFC 8020).
		domain := "." + names[n.ID]
		exists = exists || strings.HasSuffix(domain, "."+query)

		if name, ok := strings.CutSuffix(query, domain); ok && len(addrs) == 0 {
			found, isKnown := l.service.Resolver.LookupForHost(n.Cluster, name)
			addrs = found
			exists = exists || isKnown
		}
	}

	return addrs, exists, nil
}

func (l *listener) problems() (out []problem.Problem) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.listenErr != nil {
		out = append(out, problem.New(problem.DNSListen, problem.Facts{Address: l.service.cfg.Listen.String(), Seen: l.listenErr.Error()}))
	}
	if l.listErr != nil {
		out = append(out, problem.New(problem.DNSNoNetworks, problem.Facts{Seen: l.listErr.Error()}))
	}

	return out
}
