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
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	// Timeout is the time limit for one host to respond to a small request.
	Timeout = 1400 * time.Millisecond
	// dialTime is the maximum duration of a dial to an unresponsive address; see package transport.
	dialTime = 5 * time.Second
)

// Client sends RPCs to other hosts.
type Client struct {
	Transport *transport.Transport
	// Path lets tests simulate partitions. It returns a context that is canceled when the network path to an address
	// fails. Data sent over a failed path is dropped silently. If Path is nil, paths never fail.
	Path func(to netip.AddrPort) context.Context
}

// Method is an RPC method with one response. Its value is the method name on the wire.
type Method[Req, Resp any] string

// Call calls the method on the host at address to.
func (m Method[Req, Resp]) Call(ctx context.Context, c *Client, to netip.AddrPort, req Req) (Resp, error) {
	ctx, done, err := c.bindToPath(ctx, to)
	if err != nil {
		var none Resp
		return none, err
	}
	defer done()
	return c.Transport.Call[Req, Resp](ctx, to, string(m), req)
}

// Handle registers serve as the handler of the method.
func (m Method[Req, Resp]) Handle(t *transport.Transport, serve func(ctx context.Context, from cluster.HostID, req Req) (Resp, error)) {
	t.Handle(string(m), serve)
}

// StreamMethod is an RPC method that responds with a stream of messages.
type StreamMethod[Req, Msg any] string

// Call calls the method and passes every message to each, until the stream ends or each returns an error.
func (m StreamMethod[Req, Msg]) Call(ctx context.Context, c *Client, to netip.AddrPort, req Req, each func(Msg) error) error {
	ctx, done, err := c.bindToPath(ctx, to)
	if err != nil {
		return err
	}
	defer done()
	return c.Transport.CallStream(ctx, to, string(m), req, each)
}

// Handle registers serve as the handler of the method.
func (m StreamMethod[Req, Msg]) Handle(t *transport.Transport, serve func(ctx context.Context, from cluster.HostID, req Req, send func(any) error) error) {
	t.HandleStream(string(m), serve)
}

// DialRaft opens a Raft connection to an address.
func (c *Client) DialRaft(ctx context.Context, to netip.AddrPort) (*transport.Conn, error) {
	ctx, done, err := c.bindToPath(ctx, to)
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

// bindToPath returns a context that is canceled when the simulated path to an address fails.
func (c *Client) bindToPath(ctx context.Context, to netip.AddrPort) (context.Context, context.CancelFunc, error) {
	if c.Path == nil {
		return ctx, func() {}, nil
	}
	path := c.Path(to)
	if path.Err() != nil {
		notify.Wait(ctx, nil, dialTime)
		return nil, nil, fmt.Errorf("dial %s: %w", to, context.DeadlineExceeded)
	}
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(path, cancel)
	return ctx, func() { stop(); cancel() }, nil
}

// Explain simplifies the error of an RPC for display to users.
func Explain(err error) error {
	if dial, ok := errors.AsType[*transport.DialError](err); ok {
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
	// MaxPacked is the maximum JSON size of a value that is sent in pieces, and of a backup.
	MaxPacked = 1 << 30
)

// Piece is one chunk of a gzip-compressed JSON value that may be too large for one message.
type Piece struct {
	Data []byte `json:"data"`
	Last bool   `json:"last,omitempty"`
}

// Pack encodes v as compressed JSON and splits it into one or more pieces.
func Pack(v any) ([]Piece, error) {
	var packed bytes.Buffer
	z, _ := gzip.NewWriterLevel(&packed, gzip.BestSpeed) // fails only for an invalid level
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

// Pieces reassembles the output of Pack. The zero value is ready to use.
type Pieces struct{ packed []byte }

// Add appends the next piece. After the last piece, it returns the decompressed JSON and resets p.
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
