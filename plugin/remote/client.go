// Package remote makes RPCs to other hosts by their IDs, and implements the RPCs of address management on both sides.
package remote

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Ledger provides the cluster state.
type Ledger interface {
	State() *cluster.State
	UpdateAddresses(addresses map[cluster.HostID]netip.AddrPort)
}

// Gossip provides the members and their records.
type Gossip interface {
	Members() []cluster.Member
	Streams() []cluster.Stream
	Subscribe() <-chan struct{}
}

// Client calls other hosts by their IDs.
type Client struct {
	Self      cluster.HostID
	Transport *transport.Transport
	Ledger    Ledger
	Gossip    Gossip
}

// Call makes an RPC to a host, and decodes the response into resp unless resp is nil.
func (c *Client) Call(ctx context.Context, host cluster.HostID, method string, req, resp any) error {
	if err := c.call(ctx, host, method, req, resp); err != nil {
		return fmt.Errorf("contact host %s: %w", c.Ledger.State().HostName(host), err)
	}

	return nil
}

func (c *Client) call(ctx context.Context, host cluster.HostID, method string, req, resp any) error {
	at, err := c.Address(host)
	if err != nil {
		return err
	}

	body, err := c.Transport.Call[any, json.RawMessage](ctx, at, method, req)
	if err != nil || resp == nil {
		return err
	}

	if err := json.Unmarshal(body, resp); err != nil {
		return fmt.Errorf("call %s at %s: read response: %w", method, at, err)
	}

	return nil
}

// Members returns all hosts that gossip knows, including this one.
func (c *Client) Members() []cluster.Member { return c.Gossip.Members() }

// Address returns the address of a host according to gossip, falling back to the cluster state.
func (c *Client) Address(host cluster.HostID) (netip.AddrPort, error) {
	at, ok := c.Addresses()[host]
	if !ok {
		at = c.Ledger.State().Hosts[host].Address
	}

	if !at.IsValid() {
		return at, errors.New("the address of the host is unknown")
	}

	return at, nil
}

// Addresses returns the addresses that gossip has for the other hosts, including addresses stored by earlier runs.
func (c *Client) Addresses() map[cluster.HostID]netip.AddrPort {
	out := map[cluster.HostID]netip.AddrPort{}
	for _, m := range c.Gossip.Members() {
		if m.ID != c.Self && m.Address.IsValid() {
			out[m.ID] = m.Address
		}
	}

	return out
}

// ShareAddresses passes the addresses from gossip to the ledger whenever they change, so that the ledger can find
// voters that have moved.
func (c *Client) ShareAddresses(ctx context.Context) error {
	changed := c.Gossip.Subscribe()
	for {
		c.Ledger.UpdateAddresses(c.Addresses())

		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}
}
