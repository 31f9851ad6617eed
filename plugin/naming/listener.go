package naming

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/names/resolver"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// listenerInterval is the time between two attempts to listen.
const listenerInterval = time.Second

var errIncomplete = errors.New("the names are not known yet")

// listener answers DNS queries on the address in the setting DNS_LISTEN.
type listener struct {
	service *Service

	mu        sync.Mutex
	listenErr error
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

// listErr returns the failure that keeps a network without a name, or nil.
func (l *listener) listErr() error {
	for _, n := range l.service.Driver.DockerNetworks() {
		if n.NameErr != nil {
			return n.NameErr
		}
	}

	return nil
}

// lookup resolves NAME.NETWORK. It never returns a service address, which works only in containers.
func (l *listener) lookup(query string) (addrs []netip.Addr, exists bool, err error) {
	if !l.service.Resolver.IsComplete() {
		return nil, false, errIncomplete
	}

	for _, n := range l.service.Driver.DockerNetworks() {
		if n.Internal || n.Name == "" {
			continue
		}

		// NXDOMAIN for the name of a network would also deny all names below it (RFC 8020).
		domain := "." + strings.ToLower(n.Name)
		exists = exists || strings.HasSuffix(domain, "."+query)

		if name, ok := strings.CutSuffix(query, domain); ok && len(addrs) == 0 {
			found, isKnown := l.service.Resolver.LookupForHost(n.Cluster, name)
			addrs = found
			exists = exists || isKnown
		}
	}

	if !exists && l.listErr() != nil { // The name may belong to a network whose name is unknown.
		return nil, false, errIncomplete
	}

	return addrs, exists, nil
}

func (l *listener) problems() (out []problem.Problem) {
	cfg := l.service.cfg
	if !cfg.Enabled || !cfg.Listen.IsValid() {
		return nil
	}

	l.mu.Lock()
	listenErr := l.listenErr
	l.mu.Unlock()

	if listenErr != nil {
		out = append(out, problem.New(problem.DNSListen, problem.Facts{Address: cfg.Listen.String(), Seen: listenErr.Error()}))
	}
	if err := l.listErr(); err != nil {
		out = append(out, problem.New(problem.DNSNoNetworks, problem.Facts{Seen: err.Error()}))
	}

	return out
}
