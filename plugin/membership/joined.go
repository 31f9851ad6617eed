package membership

import (
	"context"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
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

// Record stores the value once the cluster has another host. A value that was set while this host was a member counts only
// if it lists another member, because it may be meant for another cluster. The first value always counts.
func (j JoinSetting) Record(ctx context.Context, l *ledger.Ledger, wasMember bool, resolve func(context.Context) []netip.AddrPort) error {
	if len(j.Entries) == 0 || j.HasServed() {
		return nil
	}

	if wasMember && disk.Exists(j.path()) {
		members := l.Members()
		if !slices.ContainsFunc(resolve(ctx), func(a netip.AddrPort) bool { return slices.Contains(members, a) }) {
			return nil
		}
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
