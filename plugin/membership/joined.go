package membership

import (
	"context"
	"os"
	"path/filepath"
	"strings"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// JoinSetting tracks whether JOIN has led this host to its cluster. The hosts in such a value may have been removed since,
// whereas a new value is the operator's request to find them.
type JoinSetting struct {
	State   string // state directory
	Entries []string
	Log     logrus.FieldLogger
}

func (j JoinSetting) path() string { return filepath.Join(j.State, stored.JoinedFile) }

// HasServed reports whether this host has found other hosts with the current value.
func (j JoinSetting) HasServed() bool {
	used, err := os.ReadFile(j.path())

	return err == nil && string(used) == strings.Join(j.Entries, ",")
}

// Record stores the value once the cluster has another host. A value that was set while this host was a member has not
// served, except that releases up to 0.8.0 stored none.
func (j JoinSetting) Record(ctx context.Context, l *ledger.Ledger, wasMember bool) error {
	if len(j.Entries) == 0 || (wasMember && disk.Exists(j.path())) {
		return nil
	}

	for changed := l.Subscribe(); len(l.State().Hosts) < 2; {
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}

	if err := disk.WriteFile(j.path(), []byte(strings.Join(j.Entries, ","))); err != nil {
		j.Log.WithError(err).Warn("cannot store the value of JOIN; after a reset, this host may wait for the hosts in JOIN")
	}

	return nil
}
