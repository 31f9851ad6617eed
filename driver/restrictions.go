package driver

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
)

// loadDaemon reads the engine's settings. After an error, the previous settings stay in effect, as they do in the engine.
func (d *Driver) loadDaemon() {
	if d.cfg.ReadHostFile == nil {
		return
	}

	var daemon intent.Daemon

	content, err := d.cfg.ReadHostFile(intent.DaemonFile)
	if err == nil {
		daemon, err = intent.ParseDaemon(content)
	}

	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		d.log.WithError(err).Warn("cannot read " + intent.DaemonFile + "; its defaults for bridge networks may not apply")
		return
	}

	d.daemon.Store(&daemon)
}

// daemonSettings returns what loadDaemon has read.
func (d *Driver) daemonSettings() intent.Daemon {
	if daemon := d.daemon.Load(); daemon != nil {
		return *daemon
	}

	return intent.Daemon{}
}

// restrict applies the options of Docker's bridge to a network that is being created. It refuses an option that cannot be
// applied, unless the network may already have run with it.
func (d *Driver) restrict(n intent.Network, given map[string]string) (intent.Network, error) {
	d.loadDaemon()

	state := d.cfg.Ledger.State()
	agreed, exists := state.NetworkOf(n.Pools)
	exempt, isKnown := d.store.Intent().Exemptions(n.Pools, d.cfg.Addresses.IsAutomatic, state, time.Now())

	n = n.WithUnapplied(given, d.daemonSettings().BridgeDefaults).Restricted(exempt)

	mayHaveRun := func(g intent.Gap) bool {
		isShared := agreed.Shared != nil && agreed.Shared.Options[g.Key] == given[g.Key]
		isFromElsewhere := exists && !isKnown

		return isShared || isFromElsewhere || slices.ContainsFunc(exempt, g.SameOption)
	}

	if err := d.refuseGaps(slices.DeleteFunc(n.Gaps(), mayHaveRun)); err != nil {
		return n, err
	}

	return n, n.CheckRestrictions(func(option string) bool { return given[option] != "" })
}

// refuseGaps returns an error that names all gaps and their remedies, or nil if there is no gap.
func (d *Driver) refuseGaps(gaps []intent.Gap) error {
	if len(gaps) == 0 {
		return nil
	}

	var texts []string
	for _, g := range gaps {
		texts = append(texts, fmt.Sprintf("option %s does not work in this network: %s; %s", g, g.Lack, d.daemonSettings().Remedy(g)))
	}

	return errors.New(strings.Join(texts, ". Also, "))
}
