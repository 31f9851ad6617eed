package recovery

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/identity"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/server"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Config is what a Recovery is made from.
type Config struct {
	Self     *peers.Self
	Cache    *storage.Cache
	Peers    *peers.Directory
	Identity *identity.Checker
	Server   *server.Server
	Problem  func() string // what keeps this host from being served, as its status says it: any part may know that
	Log      logrus.FieldLogger
}

// Recovery rebuilds the log, one time after the other.
type Recovery struct {
	Config
	turn chan struct{} // held by whoever rebuilds the log
}

// New makes a Recovery.
func New(c Config) *Recovery { return &Recovery{Config: c, turn: make(chan struct{}, 1)} }

// Handle answers what other hosts ask about a lost log.
func (r *Recovery) Handle(t *transport.Transport) {
	rpc.TakeInventory.Handle(t, r.serveInventory)
	rpc.TakeWhole.Handle(t, r.serveWhole)
	rpc.LogRebuilt.Handle(t, r.serveRebuilt)
}

func (r *Recovery) serveRebuilt(ctx context.Context, from cluster.HostID, req rpc.LogRebuiltRequest) (struct{}, error) {
	if req.Cluster != "" && req.Cluster == r.Self.Cluster() && len(req.Servers) == 1 && req.Servers[0].Host == from {
		r.Server.Outdated(ctx, req.Gen, req.Servers)
	}
	return struct{}{}, nil
}

// Run rebuilds the log of an only voter that was rolled back, until ctx ends.
func (r *Recovery) Run(ctx context.Context) {
	for {
		var own *replica.Replica
		select {
		case <-ctx.Done():
			return
		case own = <-r.Server.Rebuild:
		}
		for r.Self.Replica() == own && ctx.Err() == nil {
			report, err := r.rebuild(ctx, nil, true, nil)
			if err != nil {
				r.Log.WithError(err).Error("cannot rebuild the Raft log after it was rolled back")
				notify.Wait(ctx, nil, peers.MaxPause)
			}
			for _, c := range report.Refused {
				r.Log.WithField("host", c.Name).WithField("block", c.Claim.Block).WithField("cause", c.Why).Error("a host must release an address block")
			}
		}
	}
}

const (
	// timeout bounds what a rebuild waits for, so that one that hangs does not keep the next one from its turn.
	timeout = 30 * time.Second
	// startFactor is how many times as long as it took to check and write a log it may take to start it, beyond timeout. Both grow with the
	// registry, and with how slow the machine is.
	startFactor = 20
)

// Guard has the last word before a log is rebuilt. It gets the voters that did not answer; all such hosts where this one does not
// know who votes.
type Guard func(ctx context.Context, unheard []rpc.Server) error

// Recover rebuilds the log from what the hosts in reach know.
func (r *Recovery) Recover(ctx context.Context, guard Guard) (Report, error) {
	report, err := r.rebuild(ctx, nil, false, guard)
	if err != nil {
		return Report{}, fmt.Errorf("recover the cluster state: %w", err)
	}
	return report, nil
}

// Restore does the same from a backup as well.
func (r *Recovery) Restore(ctx context.Context, from io.Reader, guard Guard) (Report, error) {
	backup, err := readBackup(from)
	var report Report
	if err == nil {
		err = r.checkCluster(ctx, backup)
	}
	if err == nil {
		report, err = r.rebuild(ctx, backup, false, guard)
	}
	if err != nil {
		return Report{}, fmt.Errorf("restore the cluster state: %w", err)
	}
	return report, nil
}

// checkCluster refuses a backup of another cluster than that of this host, or, while it
// has none, than that of the members of JOIN.
func (r *Recovery) checkCluster(ctx context.Context, backup *cluster.Registry) error {
	const other = "the backup is from cluster %s, but %s belongs to cluster %s; run `isthmus reset` first on all members of the cluster that you want to replace"
	switch id := r.Self.Cluster(); id {
	case backup.Cluster:
		return nil
	case "":
	default:
		return fmt.Errorf(other, backup.Cluster, "this host", id)
	}
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	for _, a := range r.Peers.AskEntries(ctx, r.Peers.Join) {
		if id := a.Info.Cluster; a.Err == nil && id != "" && id != backup.Cluster {
			return fmt.Errorf(other, backup.Cluster, rpc.Server{Name: a.Info.Name, Address: a.Address}, id)
		}
	}
	return nil
}

// rebuild makes this host the only voter of a new log. backup may be nil. With alone,
// this host is the only voter there is, and its log was rolled back.
func (r *Recovery) rebuild(ctx context.Context, backup *cluster.Registry, alone bool, guard Guard) (Report, error) {
	select {
	case r.turn <- struct{}{}:
		defer func() { <-r.turn }()
	case <-time.After(timeout):
		return Report{}, errors.New("another rebuild is in progress")
	case <-ctx.Done():
		return Report{}, fmt.Errorf("another rebuild is in progress: %w", ctx.Err())
	}
	id, more := r.Self.Cluster(), rules.New()
	if backup != nil {
		id, more = backup.Cluster, backup
	}
	all, places, err := r.askAll(ctx, id, more)
	if err == nil {
		err = ctx.Err() // else hosts that would object were not heard
	}
	if err != nil {
		return Report{}, err
	}
	var known []netip.AddrPort // addresses of this host
	for _, i := range all {
		if i.Leader.Host != "" && !(alone && i.Leader.Host == r.Self.Host) && !r.Peers.HasResigned(ctx, i.Leader) {
			return Report{}, fmt.Errorf("the cluster still has a leader: %s serves %s, so there is nothing to recover", i.Leader, i.Host.Name)
		}
		if backup != nil && rules.Newer(i.Registry, backup) {
			return Report{}, fmt.Errorf("the cluster state on %s (generation %d, index %d) is newer than the backup (generation %d, index %d), so restoring would undo later changes; run `isthmus recover` on a member to rebuild the cluster from the newer state", i.Host.Name, i.Registry.Gen, i.Registry.Index, backup.Gen, backup.Index)
		}
		known = append(known, i.Registry.Hosts[r.Self.Host].Address)
		if i.Leader.Host == r.Self.Host {
			known = append(known, i.Leader.Address)
		}
	}
	if err := r.complete(ctx, id, all, places, more); err != nil {
		return Report{}, err
	}
	if backup != nil {
		all = append([]rpc.Inventory{{Host: cluster.Host{Name: "the backup"}, Registry: backup}}, all...)
	}
	base, whose := newest(all)
	if base.Hosts[r.Self.Host].Tombstone {
		return Report{}, errors.New("this host was removed from the cluster; run this command on another member, and `isthmus reset` here")
	}
	if why := r.Identity.CheckSelf(ctx, base, known...); why != nil {
		r.Self.Refuse(why)
		return Report{}, why
	}
	if guard != nil {
		if err := guard(ctx, r.unheard(base, all)); err != nil {
			return Report{}, err
		}
	}
	began := time.Now()
	next, report := renew(base, all)
	report.Base = whose
	if err := rules.Check(next); err != nil { // as the new log will, when the old one is gone
		return Report{}, err
	}
	if err := r.Server.CreateLog(ctx, cluster.Command{Host: r.Self.Host, Rebuild: &cluster.Rebuild{Registry: next}}); err != nil {
		return Report{}, err
	}
	if err := r.await(ctx, next.Gen, timeout+startFactor*time.Since(began)); err != nil {
		return Report{}, err
	}
	r.Log.WithField("generation", next.Gen).WithField("base", whose).WithField("fenced", len(report.Fenced)).Warn("rebuilt the cluster state")
	r.announce(ctx, next)
	return report, nil
}

// unheard lists what a Guard gets.
func (r *Recovery) unheard(base *cluster.Registry, all []rpc.Inventory) (out []rpc.Server) {
	heard := map[cluster.HostID]bool{r.Self.Host: true}
	for _, i := range all {
		heard[i.Host.ID] = true
	}
	voters := slices.Clone(r.Peers.Servers())
	if len(voters) == 0 {
		for id := range r.Peers.Members(base) {
			voters = append(voters, rpc.Server{Host: id, Name: base.HostName(id), Address: base.Hosts[id].Address, Suffrage: rpc.Voting})
		}
	}
	for _, v := range voters {
		if v.Suffrage == rpc.Voting && !heard[v.Host] && !base.Hosts[v.Host].Tombstone {
			out = append(out, v)
		}
	}
	slices.SortFunc(out, func(a, b rpc.Server) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// await waits until this host serves a registry of that generation. The log is written by then, and starts whoever waits.
func (r *Recovery) await(ctx context.Context, gen uint64, patience time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for {
		changed := r.Self.Changed()
		if available, _ := r.Self.Available.Get(); available && r.Self.Leads() && r.Cache.Registry().Gen >= gen {
			return nil
		}
		if !notify.Wait(ctx, changed, time.Second) {
			return fmt.Errorf("the new Raft log was written but is not in service yet (%s); do not repeat this command, and check `isthmus status`", r.Problem())
		}
	}
}

// announce tells all hosts that the log was rebuilt. Those that do not hear it now find
// out when they ask where the servers are.
func (r *Recovery) announce(ctx context.Context, registry *cluster.Registry) {
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	req := rpc.LogRebuiltRequest{Cluster: registry.Cluster, Gen: registry.Gen, Servers: r.Peers.Servers()}
	var telling sync.WaitGroup
	for _, addresses := range r.Peers.Members(registry) {
		for _, at := range addresses {
			telling.Go(func() { _, _ = rpc.LogRebuilt.Call(ctx, r.Peers.Client, at, req) })
		}
	}
	telling.Wait()
}

const (
	backupFormat = 1
	backupLimit  = rpc.MaxPacked
)

// Backup is the registry as a file, without the results of requests.
type Backup struct {
	Format   int             `json:"format"`
	Cluster  cluster.ID      `json:"cluster"`
	Gen      uint64          `json:"gen"`
	Index    uint64          `json:"index"`
	Checksum string          `json:"checksum"` // SHA-256 of the registry, without white space
	Registry json.RawMessage `json:"registry"`
}

// WriteBackup writes a registry as JSON.
func WriteBackup(to io.Writer, r cluster.Registry) error {
	if r.Cluster == "" {
		return errors.New("back up the cluster state: this host has no copy of it yet")
	}
	r.Requests = nil
	body, err := json.Marshal(&r)
	if err != nil {
		return fmt.Errorf("back up the cluster state: %w", err)
	}
	sum := sha256.Sum256(body)
	out, err := json.MarshalIndent(Backup{backupFormat, r.Cluster, r.Gen, r.Index, hex.EncodeToString(sum[:]), body}, "", "  ")
	if err == nil {
		_, err = to.Write(append(out, '\n'))
	}
	if err != nil {
		return fmt.Errorf("back up the cluster state: %w", err)
	}
	return nil
}

// readBackup checks a backup, and returns its registry.
func readBackup(from io.Reader) (*cluster.Registry, error) {
	b, err := io.ReadAll(io.LimitReader(from, backupLimit+1))
	if err != nil {
		return nil, fmt.Errorf("read the backup: %w", err)
	}
	if len(b) > backupLimit {
		return nil, fmt.Errorf("read the backup: the file is larger than %d bytes", backupLimit)
	}
	var file Backup
	if err := json.Unmarshal(b, &file); err != nil {
		return nil, fmt.Errorf("read the backup: the file is truncated or is not a backup: %w", err)
	}
	if file.Format != backupFormat {
		return nil, fmt.Errorf("read the backup: the file has format %d, but this version supports format %d; use the version of isthmus that wrote it, or a later one", file.Format, backupFormat)
	}
	var body bytes.Buffer
	if err := json.Compact(&body, file.Registry); err != nil {
		return nil, fmt.Errorf("read the backup: %w", err)
	}
	if sum := sha256.Sum256(body.Bytes()); hex.EncodeToString(sum[:]) != file.Checksum {
		return nil, errors.New("read the backup: checksum mismatch: the file was modified or damaged; use another backup")
	}
	r, err := rules.Decode(body.Bytes())
	if err != nil {
		return nil, fmt.Errorf("read the backup: %w", err)
	}
	switch err := rules.Check(r); {
	case err != nil:
		return nil, fmt.Errorf("read the backup: %w", err)
	case r.Cluster == "" || r.Cluster != file.Cluster || r.Gen != file.Gen || r.Index != file.Index:
		return nil, errors.New("read the backup: the header does not match the cluster state in the file")
	case r.Version > rules.Version:
		return nil, errors.New("read the backup: it was written by a later release of isthmus; upgrade this host first")
	case r.Dissolved != "":
		return nil, fmt.Errorf("read the backup: cluster %s was dissolved into cluster %s; join that cluster instead", r.Cluster, r.Dissolved)
	}
	return r, nil
}
