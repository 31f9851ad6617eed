package probe

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"time"

	"github.com/isthmus-net/isthmus/internal/transport"
)

// A probe shows what the path to a host carries. It is a datagram of
//
//	magic 4 | kind 1 | length 2 | nonce 8 | HMAC-SHA256 32 | host 16 | zeros up to length
//
// and is answered with
//
//	magic 4 | kind 1 | length 2 | nonce 8 | records 8 | carries 2 | tunnels 3 × 2 | HMAC-SHA256 32
//
// which is no longer, so that a forged source gains nothing. The first release sends zeros for
// the host, and neither it nor the answer to it has records, carries and tunnels.
//
// Those of a series (see Count) have a number at the end of the nonce, and as answer
//
//	magic 4 | kind 1 | length 2 | nonce 8 | arrived 2 | HMAC-SHA256 32
//
// Releases before them do not answer these. What a series showed is told in the end, in the same form with
// sent 2 | arrived 2 | back 2 | microseconds of a round trip 4.
const (
	probeAsk    = 'p'
	probeAck    = 'a' // of or to the first release
	probeAnswer = 'A'
	probeTunnel = 't' // comes as a frame of an overlay, and is not answered
	probeCount  = 'c' // one of a series, which comes by either way, and is answered by the same
	probeListen = 'l' // long segments of TCP follow by the overlay that it came by, see SendSegments
	probeGot    = 'g' // answers both
	probeTold   = 'T' // what a series showed
	probeHead   = 4 + 1 + 2 + 8
	probeShort  = probeHead + sha256.Size // length of an acknowledgement
	probeNamed  = probeShort + 16         // length of a probe that says who asks

	probeTries = 3
	probeWait  = 300 * time.Millisecond
)

type probe struct {
	kind   byte
	length uint16 // of the asking datagram's UDP payload
	nonce  [8]byte
	host   [16]byte // that asks. No secret proves it: it only chooses of whom the answer tells
	answer Answer
	got    uint16 // probes of the series that arrived so far
	count  Count  // without From
}

// asks reports whether a kind has the length that it says, and names who asks.
func asks(kind byte) bool {
	return kind == probeAsk || kind == probeTunnel || kind == probeCount || kind == probeListen
}

// Answer is what a host tells another one that tries the path to it.
type Answer struct {
	Told    bool   // false: it is of the first release, which tells nothing
	Records uint64 // how new the asker's records are there, as the asker counts
	Carries int    // the largest packet that got from there to the asker; 0: that is not known
	// Tunnels has for each of the global Tunnels how long ago something of the asker came there by it. On the wire it has
	// milliseconds, up to a minute.
	Tunnels [len(Tunnels)]time.Duration
}

func (p probe) encode(key []byte) []byte {
	b := make([]byte, 0, max(probeShort, int(p.length)))
	b = append(b, transport.ProbeMagic...)
	b = append(b, p.kind)
	b = binary.BigEndian.AppendUint16(b, p.length)
	b = append(b, p.nonce[:]...)
	if p.kind == probeAnswer {
		b = binary.BigEndian.AppendUint64(b, p.answer.Records)
		b = binary.BigEndian.AppendUint16(b, uint16(p.answer.Carries))
		for _, ago := range p.answer.Tunnels {
			b = binary.BigEndian.AppendUint16(b, uint16(min(ago.Milliseconds(), 1<<16-1)))
		}
	}
	if p.kind == probeGot {
		b = binary.BigEndian.AppendUint16(b, p.got)
	}
	if p.kind == probeTold {
		for _, n := range []int{p.count.Sent, p.count.Arrived, p.count.Back} {
			b = binary.BigEndian.AppendUint16(b, uint16(n))
		}
		b = binary.BigEndian.AppendUint32(b, uint32(p.count.Trip.Microseconds()))
	}
	b = append(b, probeMAC(key, b)...)
	if asks(p.kind) {
		b = b[:p.length]
		copy(b[probeShort:], p.host[:])
	}
	return b
}

func probeMAC(key, head []byte) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write(head)
	return mac.Sum(nil)
}

// parseProbe accepts only what encode makes with the same key.
func parseProbe(key, b []byte) (probe, bool) {
	if len(b) < probeShort || !bytes.HasPrefix(b, []byte(transport.ProbeMagic)) {
		return probe{}, false
	}
	p, signed, fits := probe{kind: b[4], length: binary.BigEndian.Uint16(b[5:]), nonce: [8]byte(b[7:])}, probeHead, false
	switch p.kind {
	case probeAsk, probeTunnel, probeCount, probeListen:
		fits = len(b) > probeShort && len(b) == int(p.length)
		if len(b) >= probeNamed {
			p.host = [16]byte(b[probeShort:])
		}
	case probeAck:
		fits = len(b) == probeShort
	case probeGot:
		signed += 2
		fits = len(b) == signed+sha256.Size
		p.got = binary.BigEndian.Uint16(b[probeHead:])
	case probeTold:
		signed += 3*2 + 4
		if fits = len(b) == signed+sha256.Size; fits {
			for i, n := range []*int{&p.count.Sent, &p.count.Arrived, &p.count.Back} {
				*n = int(binary.BigEndian.Uint16(b[probeHead+2*i:]))
			}
			p.count.Trip = time.Duration(binary.BigEndian.Uint32(b[probeHead+6:])) * time.Microsecond
		}
	case probeAnswer:
		signed += 8 + 2 + 2*len(Tunnels)
		fits = len(b) == signed+sha256.Size
		p.answer = Answer{Told: true, Records: binary.BigEndian.Uint64(b[probeHead:]), Carries: int(binary.BigEndian.Uint16(b[probeHead+8:]))}
		for i := range p.answer.Tunnels {
			p.answer.Tunnels[i] = time.Duration(binary.BigEndian.Uint16(b[probeHead+10+2*i:])) * time.Millisecond
		}
	}
	if !fits || !hmac.Equal(probeMAC(key, b[:signed]), b[signed:signed+sha256.Size]) {
		return probe{}, false
	}
	return p, true
}
