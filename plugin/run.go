package plugin

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/keys"
	"github.com/isthmus-net/isthmus/plugin/membership"
	"github.com/isthmus-net/isthmus/plugin/stored"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// retryInterval is the delay before the server opens a new instance after a failure. Calls that fail in the meantime
// report the cause of the failure.
const retryInterval = 2 * time.Second

// runInstances runs one instance after another until ctx is canceled.
func (s *server) runInstances(ctx context.Context) error {
	var last string
	for ctx.Err() == nil {
		err := s.runInstance(ctx)
		s.recordInstanceExit(err)

		switch {
		case errors.As(err, new(underlay.Change)), errors.Is(err, membership.ErrAdopted), errors.Is(err, keys.ErrRotated):
			continue
		case errors.Is(err, ledger.ErrDissolved):
			s.log.Info("the cluster of this host had no networks and was dissolved")
			continue
		case errors.Is(err, membership.ErrLeft):
			s.log.Info("this host left its cluster")

			// A host that has left must not rejoin automatically, even if its state could not be deleted.
			reason := membership.ErrLeft
			if err := stored.Erase(s.cfg.State); err != nil {
				reason = errors.Join(membership.ErrLeft, err)
			}

			s.gate.Block(reason)
			<-ctx.Done()

			return nil
		case errors.Is(err, membership.ErrReset):
			if err = stored.Erase(s.cfg.State); err == nil {
				s.log.Info("reset complete; this host has a new identity")
				continue
			}
		case ctx.Err() != nil:
			if err != nil {
				s.log.WithError(err).Warn("shutdown was not clean")
			}
			return nil
		}

		s.gate.Block(err)

		if err.Error() != last { // log a recurring error only once
			last = err.Error()
			s.log.WithError(err).Error("not ready")
		}

		notify.Wait(ctx, nil, retryInterval)
	}

	return nil
}

func (s *server) runInstance(ctx context.Context) error {
	k, err := s.openKernel()
	if err != nil {
		return err
	}
	defer closeKernel(k)

	n, err := s.open(ctx, k)
	if err != nil {
		return err
	}

	err = n.Run(ctx)
	s.gate.Block(errors.New("isthmus is restarting"))

	return errors.Join(err, n.close())
}

// closeKernel closes k if it has a Close method. The fake kernel of the tests does not.
func closeKernel(k kernel.Kernel) {
	if c, ok := k.(interface{ Close() }); ok {
		c.Close()
	}
}

// open determines the underlay address, starts all components (an instance) on it, and lets Docker's calls reach them.
func (s *server) open(ctx context.Context, k kernel.Kernel) (*instance, error) {
	s.opening.Lock()
	defer s.opening.Unlock()

	if err := os.MkdirAll(s.cfg.State, 0o700); err != nil {
		return nil, fmt.Errorf("open state: %w", err)
	}

	if stored.IsDiscarded(s.cfg.State) { // A leave or reset was interrupted.
		if err := stored.Erase(s.cfg.State); err != nil {
			return nil, err
		}
	}

	cfg, err := s.withSecrets()
	if err != nil {
		return nil, err
	}

	last, known := underlay.Last(s.cfg.State)
	u, err := underlay.Find(ctx, k, s.cfg.Advertise, last)
	switch {
	case err == nil && u != last:
		if known {
			recordUnderlayChange(s.eventLog, s.log, underlay.ChangeFromFind(s.cfg.Advertise, last, u))
		}
		if err := underlay.Store(s.cfg.State, u); err != nil { // for example, the disk is full
			s.log.WithError(err).Warn("cannot store the underlay address; it will be detected again at the next start")
		}
	case err != nil && known: // local networks and containers need not wait for the underlay
		s.log.WithError(err).Warn("cannot find the underlay interface; using the last known underlay address")
		u = last
		err = nil
	}

	if err != nil {
		return nil, err
	}

	if last, _ := os.ReadFile(filepath.Join(s.cfg.State, config.NameFile)); string(last) != s.cfg.Name {
		if err := disk.WriteFile(filepath.Join(s.cfg.State, config.NameFile), []byte(s.cfg.Name)); err != nil {
			s.log.WithError(err).Warn("cannot store the host name; the hostname must be set at the next start")
		}
	}

	n, err := s.openInstance(cfg, k, u)
	if err != nil {
		return nil, err
	}

	s.log.WithFields(logrus.Fields{
		"host":    n.id,
		"name":    s.cfg.Name,
		"link":    u.Name,
		"address": n.transport.Addr(),
		"mtu":     u.MTU,
	}).Info("ready")

	s.gate.Open(n)

	return n, nil
}

// withSecrets returns the configuration for the next instance. It rereads secret files that were missing at startup,
// because they may exist now.
func (s *server) withSecrets() (config.Config, error) {
	cfg := s.cfg
	if cfg.KeyFile.Missing || cfg.PasswordFile.Missing {
		now, err := cfg.Recheck()
		if err != nil {
			return cfg, config.Invalid(diagnosis.SettingsProblem(err))
		}

		cfg.Secret = now.Secret
		cfg.LegacySecret = now.LegacySecret
		cfg.Passwords = now.Passwords
		cfg.BGP = now.BGP
	}

	if cfg.PasswordFile.Missing && len(cfg.Passwords) == 0 && len(cfg.BGP.Peers) > 0 { // also while the file is still being written
		return cfg, config.Invalid(problem.New(problem.PasswordGone, problem.Facts{Subject: cfg.PasswordFile.Name, Words: problem.Words{"then": problem.Shell("")}}))
	}

	if err := keys.StorePasswords(cfg); err != nil { // for example, the disk is full
		s.log.WithError(err).Warn("cannot store a copy of the BGP passwords; the password file must exist at the next start")
	}

	return cfg, nil
}
