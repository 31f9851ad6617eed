package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Cause says why two hosts cannot talk, for callers that branch on it.
type Cause string

const (
	OtherKey     Cause = "other key"           // the cluster secrets differ
	OtherCluster Cause = "other cluster"       // same secret, two clusters
	OtherVersion Cause = "other version"       // of the wire protocol
	NotIsthmus   Cause = "not an isthmus port" // something else answers, or asks
	NoCluster    Cause = "no cluster yet"      // one end belongs to none so far; passes by itself
	Unreachable  Cause = "unreachable"         // no connection at all
	NotAdmitted  Cause = "not admitted"        // one end turns the other away (Config.Admit)
)

// DialError says why no stream to a peer came to be. Its text names the cause
// and the remedy.
type DialError struct {
	Peer  netip.AddrPort
	Cause Cause // "" when it is none of the known ones
	Err   error
}

func (e *DialError) Error() string { return "dial " + e.Peer.String() + ": " + e.Err.Error() }
func (e *DialError) Unwrap() error { return e.Err }

// NoConnection reports whether the dial failed before the handshake began.
func (e *DialError) NoConnection() bool { return e.Cause == Unreachable && !errors.Is(e.Err, errMute) }

// fault is an error with its cause. Its text stands alone.
type fault struct {
	cause Cause
	text  string
	err   error // below, where a caller may ask for it
}

func (f *fault) Error() string { return f.text }
func (f *fault) Unwrap() error { return f.err }

func errNotIsthmus(detail string) *fault {
	return &fault{cause: NotIsthmus, text: "not an isthmus port: " + detail + " (check the port in JOIN, and GOSSIP_PORT on both hosts)"}
}

func causeOf(err error) Cause {
	var f *fault
	if errors.As(err, &f) {
		return f.cause
	}
	return ""
}

// Refusal is a peer that was refused, or that this host was refused by.
type Refusal struct {
	Time     time.Time      `json:"time"` // of the newest one
	Peer     netip.AddrPort `json:"peer"`
	Outgoing bool           `json:"outgoing"` // this host dialed
	Cause    Cause          `json:"cause"`
	Reason   string         `json:"reason"` // for people: cause and remedy
	Count    int            `json:"count"`

	Host    cluster.HostID `json:"host,omitempty"`    // the peer, where this host does not admit it
	Cluster cluster.ID     `json:"cluster,omitempty"` // of the peer, where that is another one
}

// about is an error below a fault, with what the peer has proved to be.
type about struct {
	error
	host    cluster.HostID
	cluster cluster.ID
}

func (a about) Unwrap() error { return a.error }

// refusalOf describes a handshake that has just failed.
func refusalOf(peer netip.AddrPort, outgoing bool, err error) Refusal {
	a, _ := errors.AsType[about](err)
	return Refusal{Time: time.Now(), Peer: peer, Outgoing: outgoing, Cause: causeOf(err), Reason: err.Error(), Host: a.host, Cluster: a.cluster}
}

const (
	refusalsKept = 64
	refusalAge   = 10 * time.Minute
	// A refused peer tries again and again: one line a minute tells it, and
	// many peers together may not flood the log either.
	logEvery = time.Minute
	logBurst = 20
)

// refusals remembers refused peers, and limits how often they are logged.
type refusals struct {
	log logrus.FieldLogger

	mu      sync.Mutex
	entries []refusalEntry // by time of the first occurrence
	window  time.Time      // start of the current log window
	logged  int            // lines in it
}

type refusalEntry struct {
	Refusal
	logged time.Time
}

// peerKey is what makes two refusals one. The port of a dialing peer is a
// random one.
func (r Refusal) peerKey() netip.AddrPort {
	if r.Outgoing {
		return r.Peer
	}
	return netip.AddrPortFrom(r.Peer.Addr(), 0)
}

// add stores a refusal. It logs incoming ones, since no caller gets them as an
// error.
func (rs *refusals) add(r Refusal) {
	if r.Cause == "" || r.Cause == NoCluster || r.Cause == Unreachable {
		return
	}
	rs.mu.Lock()
	defer rs.mu.Unlock()
	i := slices.IndexFunc(rs.entries, func(e refusalEntry) bool {
		return e.Outgoing == r.Outgoing && e.Cause == r.Cause && e.peerKey() == r.peerKey()
	})
	if i < 0 {
		if len(rs.entries) == refusalsKept {
			rs.entries = slices.Delete(rs.entries, 0, 1)
		}
		i = len(rs.entries)
		rs.entries = append(rs.entries, refusalEntry{})
	}
	e := &rs.entries[i]
	r.Count = e.Count + 1
	e.Refusal = r
	if r.Outgoing || r.Time.Sub(e.logged) < logEvery {
		return
	}
	if r.Time.Sub(rs.window) >= logEvery {
		rs.window, rs.logged = r.Time, 0
	}
	if rs.logged++; rs.logged <= logBurst {
		e.logged = r.Time
		rs.log.WithFields(logrus.Fields{"peer": r.Peer, "cause": r.Cause}).Warn("refused a peer: " + r.Reason)
	}
}

// clear forgets the refusals of a peer that is connected now.
func (rs *refusals) clear(peer netip.AddrPort, outgoing bool) {
	key := Refusal{Peer: peer, Outgoing: outgoing}.peerKey()
	rs.mu.Lock()
	defer rs.mu.Unlock()
	rs.entries = slices.DeleteFunc(rs.entries, func(e refusalEntry) bool {
		return e.Outgoing == outgoing && e.peerKey() == key
	})
}

// list returns what is not too old, newest first.
func (rs *refusals) list(now time.Time) []Refusal {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	var out []Refusal
	for _, e := range rs.entries {
		if now.Sub(e.Time) < refusalAge {
			out = append(out, e.Refusal)
		}
	}
	slices.SortStableFunc(out, func(a, b Refusal) int { return b.Time.Compare(a.Time) })
	return out
}

// explainConnect says why no TCP connection came to be, and what to look at.
func explainConnect(ctx context.Context, to netip.AddrPort, err error) error {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return ctx.Err()
	case ctx.Err() != nil, errors.Is(err, os.ErrDeadlineExceeded), errors.Is(err, syscall.ETIMEDOUT):
		return &fault{Unreachable, fmt.Sprintf("no answer (is the host up? a firewall must allow TCP and UDP port %d; GOSSIP_PORT and the port in JOIN must match)", to.Port()), context.DeadlineExceeded}
	case errors.Is(err, syscall.ECONNREFUSED):
		return &fault{Unreachable, fmt.Sprintf("connection refused: nothing listens on TCP port %d of the peer, or a firewall rejects it (is the plugin enabled on the peer? GOSSIP_PORT and the port in JOIN must match)", to.Port()), err}
	case errors.Is(err, syscall.EHOSTUNREACH), errors.Is(err, syscall.ENETUNREACH):
		return &fault{Unreachable, "no route to the host (is it up, and is the address correct? a firewall that rejects TCP also causes this)", err}
	}
	return err
}

// explainHandshake explains to the dialer why a handshake failed.
func (t *Transport) explainHandshake(ctx context.Context, err error) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	if f := (*fault)(nil); errors.As(err, &f) {
		return f
	}
	if ctx.Err() != nil {
		return &fault{Unreachable, "the port accepts connections but does not respond (the host hangs, or this is not an isthmus port; check the port in JOIN, and GOSSIP_PORT on both hosts)", errors.Join(errMute, context.DeadlineExceeded)}
	}
	if tls := (tls.RecordHeaderError{}); errors.As(err, &tls) {
		return errNotIsthmus("the service on that port does not speak TLS")
	}
	if alert, ok := remoteAlert(err); ok {
		return t.explainAlert(alert)
	}
	if connectionLost(err) {
		return fmt.Errorf("the peer closed the connection during the handshake (it is stopping, overloaded, or not an isthmus port): %w", err)
	}
	if strings.HasPrefix(err.Error(), "tls: ") {
		return errNotIsthmus(err.Error())
	}
	return err
}

// explainIncoming explains why the handshake of an incoming connection failed.
func (t *Transport) explainIncoming(err error) error {
	if f := (*fault)(nil); errors.As(err, &f) {
		return f
	}
	if tls := (tls.RecordHeaderError{}); errors.As(err, &tls) {
		return &fault{cause: NotIsthmus, text: "not an isthmus host: it does not speak TLS"}
	}
	if alert, ok := remoteAlert(err); ok {
		return t.explainAlert(alert)
	}
	switch text := err.Error(); {
	case connectionLost(err) || !strings.HasPrefix(text, "tls: "):
		return err
	case strings.Contains(text, "application protocols") && strings.Contains(text, "isthmus-"):
		return &fault{cause: OtherVersion, text: "the peer requests a protocol that only a later release supports; upgrade isthmus on this host"}
	default:
		return &fault{cause: NotIsthmus, text: "not an isthmus host: " + text}
	}
}

// remoteAlert returns the text of a TLS alert that the peer sent.
func remoteAlert(err error) (string, bool) {
	if op := (*net.OpError)(nil); errors.As(err, &op) && op.Op == "remote error" {
		return op.Err.Error(), true
	}
	return "", false
}

// explainAlert translates the two alerts that isthmus hosts send each other.
func (t *Transport) explainAlert(alert string) error {
	switch {
	case strings.Contains(alert, "bad certificate") && t.keys.secret:
		return &fault{cause: OtherKey, text: "the peer has a different cluster key, or none (CLUSTER_KEY or the key file differs)"}
	case strings.Contains(alert, "bad certificate"):
		return &fault{cause: OtherKey, text: "the peer has a cluster key and this host has none (set CLUSTER_KEY or the key file)"}
	case strings.Contains(alert, "application protocol"):
		// Only the first release refuses without saying what it speaks.
		if err := t.wire.compare(versions{1, 1}); err != nil {
			return err
		}
		return &fault{cause: OtherVersion, text: "the peer does not support the protocol that this host requests; upgrade isthmus on the peer"}
	}
	return errNotIsthmus("the peer aborted the handshake with " + alert)
}

// connectionLost reports whether an error only says that the connection broke.
func connectionLost(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}
