package gossip

import (
	"errors"
	"fmt"
	"io"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// The messages of an exchange, in protocol order. The initiator sends msgSyn, and the responder replies with msgSame or
// msgDigest. After a digest, the initiator sends msgWants, msgUpdates and msgDone, and then the responder sends
// msgUpdates and msgDone. Each side writes only while the other side reads, so full buffers cannot cause a deadlock.
const (
	msgSyn     byte = 1 + iota // body: flags, root hash
	msgSame                    // body: flags
	msgDigest                  // body: flags, summaries
	msgWants                   // body: summaries
	msgUpdates                 // body: updates
	msgDone                    // body: flags
)

const (
	flagComplete = 1 << iota // the sender has converged and has published its records
	flagMore                 // the sender has more to send than the budget allows
)

const (
	// exchangeBudget limits the bytes that each side sends in one exchange. The last update may exceed it. The next
	// exchange sends the remainder.
	exchangeBudget = 2 << 20
	// frameBudget is the size at which updates are split into a new message.
	frameBudget = 64 << 10
)

// replica is the view of a table that an exchange uses. Each call is atomic. The interface lets tests run exchanges
// between plain tables.
type replica interface {
	root() [32]byte
	digest() []summary
	compare(theirs []summary) (wants, gives []summary)
	updateSince(have summary) (update, bool)
	merge(u update) (bool, error)
}

// outcome is the result of an exchange for one side.
type outcome struct {
	peerComplete bool
	more         bool  // either side has more to send
	changed      int   // number of local streams that changed
	invalid      error // error for an update that could not be sent or merged
}

// session is one side of an exchange.
type session struct {
	io.ReadWriter
	replica
	complete bool // this side has converged and has published its records
	budget   int
	random   *random
	outcome
}

func (s *session) flags() byte {
	if s.complete {
		return flagComplete
	}
	return 0
}

// initiate runs the initiator's side of an exchange.
func (s *session) initiate() error {
	root := s.root()
	if err := writeFrame(s, msgSyn, append([]byte{s.flags()}, root[:]...)); err != nil {
		return err
	}
	kind, body, err := readFrame(s)
	if err != nil {
		return err
	}
	d := decoder{b: body}
	s.peerComplete = d.byte()&flagComplete != 0
	if kind == msgSame && !d.failed {
		return nil
	}
	remote := d.summaries()
	if kind != msgDigest || d.failed {
		return errMalformed
	}
	wants, offers := s.compare(remote)
	if err := writeFrame(s, msgWants, appendSummaries(nil, wants)); err != nil {
		return err
	}
	if err := s.send(offers); err != nil {
		return err
	}
	_, err = s.receive()
	return err
}

// respond runs the responder's side of an exchange.
func (s *session) respond() error {
	kind, body, err := readFrame(s)
	if err != nil {
		return err
	}
	d := decoder{b: body}
	s.peerComplete = d.byte()&flagComplete != 0
	root := d.bytes(32)
	if kind != msgSyn || d.failed {
		return errMalformed
	}
	if s.root() == [32]byte(root) {
		return writeFrame(s, msgSame, []byte{s.flags()})
	}
	if err := writeFrame(s, msgDigest, appendSummaries([]byte{s.flags()}, s.digest())); err != nil {
		return err
	}
	wants, err := s.receive()
	if err != nil {
		return err
	}
	return s.send(wants)
}

// send sends the streams that the peer needs. The order is random, so that the peers of one host receive different
// streams first and can relay them to each other.
func (s *session) send(wants []summary) error {
	s.random.shuffle(len(wants), func(i, j int) { wants[i], wants[j] = wants[j], wants[i] })
	var frame []byte
	sent, flags := 0, byte(0)
	for _, w := range wants {
		if sent+len(frame) >= s.budget {
			flags, s.more = flagMore, true
			break
		}
		u, ok := s.updateSince(w)
		if !ok {
			continue
		}
		b := appendUpdate(nil, u)
		if len(b) > maxFrame {
			s.invalid = fmt.Errorf("send the gossip records of host %s: %d bytes exceed the limit of %d; the host has too many records", w.owner.Short(), len(b), maxFrame)
			continue
		}
		if len(frame)+len(b) > frameBudget && len(frame) > 0 {
			if err := writeFrame(s, msgUpdates, frame); err != nil {
				return err
			}
			sent += len(frame)
			frame = nil
		}
		frame = append(frame, b...)
	}
	if len(frame) > 0 {
		if err := writeFrame(s, msgUpdates, frame); err != nil {
			return err
		}
	}
	return writeFrame(s, msgDone, []byte{flags})
}

// receive merges updates until the peer sends msgDone, and returns the streams that the peer requested.
func (s *session) receive() (wants []summary, err error) {
	for {
		kind, body, err := readFrame(s)
		if err != nil {
			return nil, err
		}
		d := decoder{b: body}
		switch kind {
		case msgWants:
			wants = d.summaries()
		case msgUpdates:
			for len(d.b) > 0 && !d.failed {
				if u := d.update(); !d.failed {
					s.mergeUpdate(u)
				}
			}
		case msgDone:
			s.more = s.more || d.byte()&flagMore != 0
		default:
			return nil, errMalformed
		}
		if d.failed {
			return nil, errMalformed
		}
		if kind == msgDone {
			return wants, nil
		}
	}
}

func (s *session) mergeUpdate(u update) {
	changed, err := s.merge(u)
	switch {
	case changed:
		s.changed++
	case errors.Is(err, errGap), errors.Is(err, errDiverged) && !u.full:
		s.more = true // The table changed concurrently or needs a snapshot, so another exchange is needed.
	case err != nil:
		s.invalid = fmt.Errorf("merge stream of host %s: %w", cluster.HostIDOf(u.key).Short(), err)
	}
}
