package nftconn

import (
	"errors"
	"time"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

const (
	sandboxTimeout = 10 * time.Second

	// ResyncInterval is how often the tables in a sandbox are compared with the kernel.
	ResyncInterval = 9 * time.Second
)

// Sandbox keeps the tables of one owner in the network namespace of a container. The owner calls Update when its tables
// should change, and when NeedsResync is true. A Sandbox holds nothing open, and is not safe for concurrent use.
type Sandbox struct {
	Path, Dir string                // see sandbox.Open
	Options   []nftables.SockOption // for tests

	isCurrent  bool      // the last Update succeeded
	generation uint32    // of nftables after that Update
	verified   time.Time // of the last successful resync
}

// Enter runs fn on a thread in the sandbox. The error is sandbox.ErrNone if the container is not running.
func (s *Sandbox) Enter(fn func(*Conn) error) error {
	ns, err := sandbox.Open(s.Path, s.Dir)
	if err != nil {
		return err
	}
	defer ns.Close()

	return sandbox.Enter(int(ns.Fd()), func() error {
		c, err := Dialer{Timeout: sandboxTimeout, Options: s.Options}.Dial()
		if err != nil {
			return err
		}
		defer func() { go c.Close() }() // Waiting would add up over many containers.

		return fn(c)
	})
}

// Update runs write in the sandbox. untouched tells write that nftables has not changed since its last call, so that it
// need not read the tables.
func (s *Sandbox) Update(isResync bool, write func(c *Conn, untouched bool) error) error {
	err := s.Enter(func(c *Conn) error {
		generation, err := c.generation()
		if err != nil {
			return err
		}

		err = write(c, s.isCurrent && generation == s.generation)
		s.generation = generation + c.commits

		return err
	})

	s.isCurrent = err == nil
	if s.isCurrent && isResync {
		s.verified = time.Now()
	}

	return err
}

// NeedsResync reports whether the last Update failed, or the last resync is older than interval.
func (s *Sandbox) NeedsResync(interval time.Duration) bool {
	return !s.isCurrent || time.Since(s.verified) >= interval
}

// Remove deletes tables that may not exist. It succeeds if the container is not running.
func (s *Sandbox) Remove(tables ...*nftables.Table) error {
	err := s.Enter(func(c *Conn) error {
		for _, t := range tables {
			c.RemoveTable(t)
		}

		return c.Flush()
	})
	if errors.Is(err, sandbox.ErrNone) {
		return nil
	}

	return err
}
