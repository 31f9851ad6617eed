package plugin

import (
	"context"
	"errors"
	"fmt"

	"github.com/isthmus-net/isthmus/plugin/environment"
	"github.com/isthmus-net/isthmus/plugin/membership"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// This file handles the commands that stop the instance.

// rotate handles isthmus key rotate. It replaces the cluster key on all hosts, which makes each host renew its
// WireGuard keys. All live hosts receive the new key before any host uses it. rotate returns when the next local
// instance is ready.
func (s *server) rotate(ctx context.Context, req report.RotateRequest) (report.RotateResult, error) {
	n, err := s.gate.Wait(ctx)
	if err != nil {
		return report.RotateResult{}, err
	}

	done, err := n.rotator.Rotate(ctx, req.Keep)
	if err != nil {
		return report.RotateResult{}, fmt.Errorf("rotate cluster key: %w", err)
	}

	return done, s.awaitNext(ctx, n)
}

// leave handles isthmus leave. It succeeds if this host has already left.
func (s *server) leave(ctx context.Context, _ struct{}) (report.LeaveResult, error) {
	if _, reason := s.gate.Current(); errors.Is(reason, membership.ErrLeft) {
		return report.LeaveResult{}, stored.Erase(s.cfg.State)
	}

	n, err := s.gate.Wait(ctx)
	if err != nil {
		return report.LeaveResult{}, err
	}

	if err := n.departure.Leave(ctx); err != nil {
		return report.LeaveResult{}, fmt.Errorf("leave: %w", err)
	}

	return report.LeaveResult{}, s.awaitNext(ctx, n)
}

// reset resets this host and returns once the new instance accepts calls from Docker.
func (s *server) reset(ctx context.Context, req report.ResetRequest) (report.ResetResult, error) {
	old, done, err := s.resetNow(ctx, req)
	if err != nil {
		return done, err
	}
	if err := s.awaitNext(ctx, old); err != nil {
		return done, fmt.Errorf("this host was reset, but isthmus is not ready yet: %w", err)
	}

	return done, nil
}

// resetNow resets this host and returns the instance that was running, if any.
func (s *server) resetNow(ctx context.Context, req report.ResetRequest) (*instance, report.ResetResult, error) {
	n, _ := s.gate.Current()
	if n == nil {
		s.opening.Lock()
		defer s.opening.Unlock()

		var reason error
		n, reason = s.gate.Current()
		if n == nil {
			done, err := s.resetUnready(ctx, req, reason)
			return nil, done, err
		}
	}

	done, err := n.departure.Reset(ctx, req)

	return n, done, err
}

// resetUnready resets this host while no instance is running, which happens when corrupt state prevents one from
// opening.
func (s *server) resetUnready(ctx context.Context, req report.ResetRequest, reason error) (report.ResetResult, error) {
	if !req.Force {
		return report.ResetResult{}, fmt.Errorf("reset: cannot check for attached containers (use --force if there are none), because isthmus is not ready: %w", reason)
	}
	if stored.InUse(s.cfg.State) {
		return report.ResetResult{}, fmt.Errorf("reset: the state in %s is still open, so nothing was changed; stop any other isthmus process, and try again", s.cfg.State)
	}

	s.log.Warn("resetting this host without loading its state")

	k, err := s.openKernel()
	if err != nil {
		return report.ResetResult{}, fmt.Errorf("reset: %w", err)
	}
	defer closeKernel(k)

	return report.ResetResult{Left: []string{"the host was reset without loading its state: " + reason.Error()}}, membership.ResetOffline(ctx, k, s.cfg.State)
}

// adopt handles isthmus adopt.
func (s *server) adopt(ctx context.Context, _ struct{}) (report.AdoptResult, error) {
	n, err := s.gate.Wait(ctx)
	if err != nil {
		return report.AdoptResult{}, err
	}

	adopter := membership.Adopter{
		State:  s.cfg.State,
		Here:   environment.ReadMachine(n.underlay.Current().MAC),
		Verify: n.ledger.Adopt,
		Log:    s.log,
	}

	changed, err := adopter.Adopt(ctx)
	if err != nil {
		return report.AdoptResult{}, fmt.Errorf("adopt: %w", err)
	}

	if changed {
		n.stop(membership.ErrAdopted)
		err = s.awaitNext(ctx, n)
	}

	return report.AdoptResult{Name: s.cfg.Name}, err
}
