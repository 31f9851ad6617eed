package rpc

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	// Timeout is how long one host may take to answer a small question.
	Timeout = 1400 * time.Millisecond
	// dialTime is how long a dial to a silent address takes at most; see transport.
	dialTime = 5 * time.Second
)

// Client calls other hosts.
type Client struct {
	Transport *transport.Transport
	// Path is how long the path to an address works; nil: for ever. Only tests
	// set it. What is sent on a path that has ended is lost in silence.
	Path func(to netip.AddrPort) context.Context
}

// Method is something that hosts ask each other. Its value is the name on the
// wire.
type Method[Req, Resp any] string

// Call asks one host.
func (m Method[Req, Resp]) Call(ctx context.Context, c *Client, to netip.AddrPort, req Req) (Resp, error) {
	ctx, done, err := c.bound(ctx, to)
	if err != nil {
		var none Resp
		return none, err
	}
	defer done()
	return transport.Call[Req, Resp](ctx, c.Transport, to, string(m), req)
}

// Handle answers the calls of other hosts.
func (m Method[Req, Resp]) Handle(t *transport.Transport, serve func(ctx context.Context, from cluster.HostID, req Req) (Resp, error)) {
	transport.Handle(t, string(m), serve)
}

// StreamMethod is a method with many messages for an answer.
type StreamMethod[Req, Msg any] string

// Call calls each with every message until the stream breaks or each fails.
func (m StreamMethod[Req, Msg]) Call(ctx context.Context, c *Client, to netip.AddrPort, req Req, each func(Msg) error) error {
	ctx, done, err := c.bound(ctx, to)
	if err != nil {
		return err
	}
	defer done()
	return transport.CallStream(ctx, c.Transport, to, string(m), req, each)
}

// Handle answers the calls of other hosts.
func (m StreamMethod[Req, Msg]) Handle(t *transport.Transport, serve func(ctx context.Context, from cluster.HostID, req Req, send func(any) error) error) {
	transport.HandleStream(t, string(m), serve)
}

// DialRaft opens a connection for raft.
func (c *Client) DialRaft(ctx context.Context, to netip.AddrPort) (*transport.Conn, error) {
	ctx, done, err := c.bound(ctx, to)
	if err != nil {
		return nil, err
	}
	defer done()
	conn, err := c.Transport.Dial(ctx, to, transport.Raft)
	if err == nil && c.Path != nil {
		context.AfterFunc(c.Path(to), func() { conn.Close() })
	}
	return conn, err
}

// bound ends ctx when the path to an address ends.
func (c *Client) bound(ctx context.Context, to netip.AddrPort) (context.Context, context.CancelFunc, error) {
	if c.Path == nil {
		return ctx, func() {}, nil
	}
	path := c.Path(to)
	if path.Err() != nil {
		timer := time.NewTimer(dialTime)
		defer timer.Stop()
		select {
		case <-ctx.Done():
		case <-timer.C:
		}
		return nil, nil, fmt.Errorf("dial %s: %w", to, context.DeadlineExceeded)
	}
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(path, cancel)
	return ctx, func() { stop(); cancel() }, nil
}

// Explain cuts the error of a call down to what users need.
func Explain(err error) error {
	var dial *transport.DialError
	if errors.As(err, &dial) {
		err = dial.Err
	}
	if refusal := (*cluster.Refusal)(nil); errors.As(err, &refusal) {
		return refusal
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return errors.New("timed out (check that the host is up and that firewalls allow TCP and UDP on its GOSSIP_PORT)")
	}
	return err
}

const (
	pieceSize = 256 << 10
	// MaxPacked bounds the JSON of what comes in pieces, and a backup.
	MaxPacked = 1 << 30
)

// Piece is a part of what may be too large for one message: JSON, compressed by gzip.
type Piece struct {
	Data []byte `json:"data"`
	Last bool   `json:"last,omitempty"`
}

// Pack makes one piece at least.
func Pack(v any) ([]Piece, error) {
	var packed bytes.Buffer
	z, _ := gzip.NewWriterLevel(&packed, gzip.BestSpeed) // which is a level
	err := json.NewEncoder(z).Encode(v)
	if err == nil {
		err = z.Close()
	}
	if err != nil {
		return nil, fmt.Errorf("pack message: %w", err)
	}
	var out []Piece
	for data := range slices.Chunk(packed.Bytes(), pieceSize) {
		out = append(out, Piece{Data: data})
	}
	out[len(out)-1].Last = true
	return out, nil
}

// Pieces puts together what Pack made. The zero value is ready for use.
type Pieces struct{ packed []byte }

// Add takes the next piece. For the last one it returns the JSON, and is ready for others.
func (p *Pieces) Add(piece Piece) ([]byte, error) {
	if p.packed = append(p.packed, piece.Data...); len(p.packed) > MaxPacked {
		return nil, errTooLarge
	}
	if !piece.Last {
		return nil, nil
	}
	z, err := gzip.NewReader(bytes.NewReader(p.packed))
	p.packed = nil
	var whole []byte
	if err == nil {
		whole, err = io.ReadAll(io.LimitReader(z, MaxPacked+1))
	}
	switch {
	case err != nil:
		return nil, fmt.Errorf("unpack message: %w", err)
	case len(whole) > MaxPacked:
		return nil, errTooLarge
	}
	return whole, nil
}

var errTooLarge = fmt.Errorf("unpack message: it exceeds %d MiB", MaxPacked>>20)
