package driver

import (
	"context"
	"errors"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// DaemonConfig is how dockerd is configured.
type DaemonConfig struct {
	PID     string   // changes when the engine restarts
	Args    []string // the command line
	File    string   // the path of the configuration file
	Content []byte   // the content of that file
}

// followDaemon rereads the engine's settings until ctx is canceled. The plugin can outlast a restart of the engine.
func (d *Driver) followDaemon(ctx context.Context) error {
	for notify.Wait(ctx, nil, d.intervals.Resync) {
		d.loadDaemon()
	}

	return nil
}

// loadDaemon reads and returns the engine's settings. After an error, the previous settings stay in effect until the engine
// restarts, as they do in the engine. Without such settings, the result is incomplete.
func (d *Driver) loadDaemon() intent.Daemon {
	if d.cfg.ReadDaemon == nil {
		return intent.Daemon{}
	}

	var daemon intent.Daemon

	config, err := d.cfg.ReadDaemon()
	if err == nil {
		daemon, err = intent.ParseDaemon(config.Content, config.Args)
	}

	if err != nil {
		if last := d.daemon.Load(); last != nil && last.PID == config.PID {
			daemon = *last
		} else {
			daemon, _ = intent.ParseDaemon(nil, config.Args)
			daemon.IsIncomplete = true
		}

		p, isProblem := errors.AsType[problem.Problem](err)
		if !isProblem {
			p = problem.New(problem.DaemonUnreadable, problem.Facts{Subject: config.File, Seen: err.Error()})
		}

		daemon.Problem = &p
	}

	daemon.PID = config.PID
	d.daemon.Store(&daemon)

	return daemon
}

// daemonSettings returns what loadDaemon has read.
func (d *Driver) daemonSettings() intent.Daemon {
	if daemon := d.daemon.Load(); daemon != nil {
		return *daemon
	}

	return intent.Daemon{}
}
