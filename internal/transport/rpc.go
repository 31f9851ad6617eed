package transport

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"reflect"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	requestLimit = 1 << 20
	// MaxMessage is the maximum size of a response, and of each message in a stream.
	MaxMessage = 64 << 20

	// handlerTime is the context timeout for a handler that was registered with Handle.
	handlerTime = 10 * time.Second
	// answerWait is how long a caller waits without receiving anything before it gives up. It is the handler's time
	// limit plus an allowance for the network.
	answerWait = handlerTime + 5*time.Second
	// On a streaming call, the server sends a frame at least once per heartbeat, and the client gives up after
	// maxSilence without one.
	heartbeat  = 3 * time.Second
	maxSilence = 10 * time.Second
)

type request struct {
	Method string          `json:"method"`
	Stream bool            `json:"stream,omitempty"`
	Body   json.RawMessage `json:"body"`
}

// The first byte of each frame from the server to the client is the frame's type.
const (
	isMessage   = 'm' // followed by JSON
	isHeartbeat = 'h'
	isRefusal   = 'r' // followed by a cluster.Refusal as JSON; ends the call
	isError     = 'e' // followed by the error text; ends the call
	isEnd       = '.' // ends the call successfully
)

// ErrNoMethod is returned if the peer's release does not implement the method. Its text is part of the wire protocol
// and must not change.
var ErrNoMethod = errors.New("no such method on this host (run one isthmus release on both)")

// Signature contains the types of a method's messages. Response is nil for a streaming method.
type Signature struct{ Request, Response reflect.Type }

type handler struct {
	signature Signature
	stream    bool
	serve     func(ctx context.Context, from cluster.HostID, body json.RawMessage, send func(any) error) error
}

// Handle registers the handler for a method with one JSON request of up to 1 MiB and one JSON response of up to 64 MiB.
// from is the authenticated caller. ctx is canceled after ten seconds, when the caller gives up, or when Run returns.
// If the error wraps a *cluster.Refusal, the caller receives that value; for other errors, it receives only the text.
// Handle panics if the method already has a handler.
func (t *Transport) Handle[Req, Resp any](method string, fn func(ctx context.Context, from cluster.HostID, req Req) (Resp, error)) {
	signature := Signature{Request: reflect.TypeFor[Req](), Response: reflect.TypeFor[Resp]()}

	t.handle(method, handler{signature: signature, serve: func(ctx context.Context, from cluster.HostID, body json.RawMessage, send func(any) error) error {
		var req Req
		if err := json.Unmarshal(body, &req); err != nil {
			return fmt.Errorf("read request: %w", err)
		}
		ctx, cancel := context.WithTimeout(ctx, handlerTime)
		defer cancel()
		resp, err := fn(ctx, from, req)
		if err != nil {
			return err
		}
		return send(resp)
	}})
}

// HandleStream registers the handler for a method that streams messages to the caller for an unlimited time. ctx is
// canceled immediately when the caller gives up or Run returns, and within about ten seconds if the caller dies. send
// blocks while the caller is slow, and fails once the caller is gone. It may be called concurrently, but not after fn
// has returned. Errors are transmitted as for Handle.
func (t *Transport) HandleStream[Req any](method string, fn func(ctx context.Context, from cluster.HostID, req Req, send func(any) error) error) {
	signature := Signature{Request: reflect.TypeFor[Req]()}

	t.handle(method, handler{signature: signature, stream: true, serve: func(ctx context.Context, from cluster.HostID, body json.RawMessage, send func(any) error) error {
		var req Req
		if err := json.Unmarshal(body, &req); err != nil {
			return fmt.Errorf("read request: %w", err)
		}
		return fn(ctx, from, req, send)
	}})
}

func (t *Transport) handle(method string, h handler) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, ok := t.handlers[method]; ok {
		panic("transport: method " + method + " already has a handler")
	}
	t.handlers[method] = h
}

// Methods returns the methods that have a handler, so that tests can compare them with those of the previous release.
func (t *Transport) Methods() map[string]Signature {
	t.mu.Lock()
	defer t.mu.Unlock()

	methods := map[string]Signature{}
	for name, h := range t.handlers {
		methods[name] = h.signature
	}
	return methods
}

type callerKey struct{}

// CallerAddr returns the source address of the call that a handler is serving. If the caller is behind NAT, this is the
// translated address.
func CallerAddr(ctx context.Context) netip.AddrPort {
	a, _ := ctx.Value(callerKey{}).(netip.AddrPort)
	return a
}

type responseKey struct{}

// AwaitResponse returns the response that the caller of a streaming handler sends with CallDialog.
func AwaitResponse[Resp any](ctx context.Context) (resp Resp, err error) {
	response, _ := ctx.Value(responseKey{}).(chan []byte)

	select {
	case b := <-response:
		err = json.Unmarshal(b, &resp)
	case <-ctx.Done():
		err = ctx.Err()
	}

	return resp, err
}

// serve handles the single request on an RPC stream.
func (t *Transport) serve(ctx context.Context, c *Conn) {
	defer c.Close()
	c.SetReadDeadline(time.Now().Add(handshakeTime))
	var req request
	b, err := readFrame(c, requestLimit)
	if err == nil {
		err = json.Unmarshal(b, &req)
	}
	c.SetReadDeadline(time.Time{})
	out := &replies{w: idleTimeout{c, maxSilence}}
	if err != nil {
		out.finish(fmt.Errorf("read request: %w", err))
		return
	}
	t.mu.Lock()
	h, ok := t.handlers[req.Method]
	t.mu.Unlock()
	if !ok || h.stream != req.Stream {
		out.finish(ErrNoMethod)
		return
	}

	response := make(chan []byte, 1)
	ctx = context.WithValue(ctx, responseKey{}, response)

	ctx, cancel := context.WithCancel(context.WithValue(ctx, callerKey{}, addrPortOf(c.tcp.RemoteAddr())))
	var wg sync.WaitGroup
	// The caller sends at most one response after the request, so any further result from Read means that it is gone.
	wg.Go(func() {
		if b, err := readFrame(c, requestLimit); err == nil {
			response <- b
			c.Read(make([]byte, 1))
		}
		cancel()
	})
	if h.stream {
		wg.Go(func() { out.sendHeartbeats(ctx, cancel) })
	}
	out.finish(h.serve(ctx, c.Peer(), req.Body, out.send))
	cancel()
	c.Close()
	wg.Wait()
}

// replies writes the messages of one call, one at a time.
type replies struct {
	mu sync.Mutex
	w  idleTimeout
}

func (r *replies) write(kind byte, body []byte) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return writeFrame(r.w, MaxMessage, []byte{kind}, body)
}

func (r *replies) send(v any) error {
	body, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("write message: %w", err)
	}
	return r.write(isMessage, body)
}

// finish sends the final frame of the call. Write errors are ignored, because they mean that the caller is gone.
func (r *replies) finish(err error) {
	if err == nil {
		_ = r.write(isEnd, nil)
		return
	}
	if refusal := (*cluster.Refusal)(nil); errors.As(err, &refusal) {
		if body, err := json.Marshal(refusal); err == nil {
			_ = r.write(isRefusal, body)
			return
		}
	}
	_ = r.write(isError, []byte(err.Error()))
}

// sendHeartbeats sends heartbeats to show the caller that this host is alive. It cancels the call if a write fails.
func (r *replies) sendHeartbeats(ctx context.Context, cancel context.CancelFunc) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-notify.Tick(heartbeat):
			if r.write(isHeartbeat, nil) != nil {
				cancel()
				return
			}
		}
	}
}

// Call calls a method on a peer and waits for the response, until ctx is canceled or nothing has been received for 15
// s. The error wraps a *cluster.Refusal if the handler refused the request, or a *DialError if the peer could not be
// reached. After any other error, it is unknown whether the handler ran.
func (t *Transport) Call[Req, Resp any](ctx context.Context, to netip.AddrPort, method string, req Req) (Resp, error) {
	var resp Resp
	got := false
	err := t.call(ctx, to, method, false, req, answerWait, func(body json.RawMessage) (any, error) {
		if err := json.Unmarshal(body, &resp); err != nil {
			return nil, fmt.Errorf("call %s at %s: read response: %w", method, to, err)
		}
		got = true
		return nil, nil
	})
	if err == nil && !got {
		err = fmt.Errorf("call %s at %s: no response", method, to)
	}
	return resp, err
}

// CallStream calls a streaming method on a peer, and calls each sequentially for every message. It returns nil if the
// remote handler succeeded. An error from each is returned unchanged, and other errors are as for Call. A dead peer is
// detected within ten seconds. A slow each function applies backpressure to the peer.
func (t *Transport) CallStream[Req, Msg any](ctx context.Context, to netip.AddrPort, method string, req Req, each func(Msg) error) error {
	return t.CallDialog(ctx, to, method, req, func(msg Msg) (any, error) { return nil, each(msg) })
}

// CallDialog is like CallStream, but each can return one response for the handler, which receives it with
// AwaitResponse.
func (t *Transport) CallDialog[Req, Msg any](ctx context.Context, to netip.AddrPort, method string, req Req, each func(Msg) (any, error)) error {
	return t.call(ctx, to, method, true, req, maxSilence, func(body json.RawMessage) (any, error) {
		var msg Msg
		if err := json.Unmarshal(body, &msg); err != nil {
			return nil, fmt.Errorf("call %s at %s: read message: %w", method, to, err)
		}
		return each(msg)
	})
}

func (t *Transport) call(ctx context.Context, to netip.AddrPort, method string, stream bool, req any, wait time.Duration, each func(json.RawMessage) (any, error)) error {
	body, err := json.Marshal(req)
	if err != nil {
		return fmt.Errorf("call %s: write request: %w", method, err)
	}
	c, err := t.Dial(ctx, to, RPC)
	if err != nil {
		return fmt.Errorf("call %s: %w", method, err)
	}
	defer c.Close()
	defer context.AfterFunc(ctx, c.abort)()

	fail := func(err error) error {
		if ctx.Err() != nil {
			err = ctx.Err()
		}
		return fmt.Errorf("call %s at %s: %w", method, to, err)
	}
	s := idleTimeout{c, wait}
	if err := writeJSON(s, requestLimit, request{Method: method, Stream: stream, Body: body}); err != nil {
		return fail(err)
	}
	for {
		b, err := readFrame(s, MaxMessage)
		if err != nil {
			return fail(fmt.Errorf("connection lost: %w", err))
		}
		if len(b) == 0 {
			return fail(errors.New("read message: empty frame"))
		}
		switch kind, body := b[0], b[1:]; kind {
		case isHeartbeat:
		case isMessage:
			response, err := each(body)
			if err != nil {
				return err
			}
			if response == nil {
				continue
			}
			if err := writeJSON(s, requestLimit, response); err != nil {
				return fail(err)
			}
		case isRefusal:
			refusal := &cluster.Refusal{}
			if err := json.Unmarshal(body, refusal); err != nil {
				return fail(fmt.Errorf("read refusal: %w", err))
			}
			return fail(refusal)
		case isError:
			if string(body) == ErrNoMethod.Error() {
				return fail(ErrNoMethod)
			}
			return fail(errors.New(string(body)))
		case isEnd:
			return nil
		default:
			return fail(fmt.Errorf("read message: unknown kind %q", kind))
		}
	}
}

// idleTimeout wraps a stream to limit how long it may make no progress. It does not limit the total time for a message.
type idleTimeout struct {
	c    *Conn
	wait time.Duration
}

func (s idleTimeout) Read(b []byte) (int, error) {
	s.c.SetReadDeadline(time.Now().Add(s.wait))
	return s.c.Read(b)
}

func (s idleTimeout) Write(b []byte) (int, error) {
	const chunk = 64 << 10
	sent := 0
	for sent < len(b) {
		s.c.SetWriteDeadline(time.Now().Add(s.wait))
		n, err := s.c.Write(b[sent:min(sent+chunk, len(b))])
		if sent += n; err != nil {
			return sent, err
		}
	}
	return sent, nil
}
