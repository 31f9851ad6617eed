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

// Config configures a Recovery.
type Config struct {
	Self     *peers.Self
	Cache    *storage.Cache
	Peers    *peers.Directory
	Identity *identity.Checker
	Server   *server.Server
	Problem  func() string // returns the status error of this host, which can come from any component
	Log      logrus.FieldLogger
}

// Recovery rebuilds the Raft log. Only one rebuild runs at a time.
type Recovery struct {
	Config
	rebuildLock chan struct{} // held during a rebuild
}

// New returns a Recovery.
func New(c Config) *Recovery { return &Recovery{Config: c, rebuildLock: make(chan struct{}, 1)} }

// Handle registers the RPC handlers that other hosts call during a rebuild.
func (r *Recovery) Handle(t *transport.Transport) {
	rpc.TakeInventory.Handle(t, r.serveInventory)
	rpc.TakeFullInventory.Handle(t, r.serveFullInventory)
	rpc.LogRebuilt.Handle(t, r.serveRebuilt)
}

func (r *Recovery) serveRebuilt(ctx context.Context, from cluster.HostID, req rpc.LogRebuiltRequest) (struct{}, error) {
	if req.Cluster != "" && req.Cluster == r.Self.Cluster() && len(req.Servers) == 1 && req.Servers[0].Host == from {
		r.Server.HandleNewGeneration(ctx, req.Gen, req.Servers)
	}
	return struct{}{}, nil
}

// Run automatically rebuilds the log whenever this host is the sole voter and its log was rolled back. It returns when
// ctx is done.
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
	// timeout limits each wait in a rebuild, so that a stuck rebuild does not block the next one.
	timeout = 30 * time.Second
	// startFactor scales the time allowed for starting the new log. In addition to timeout, the start may take this
	// multiple of the time that it took to check and write the log. Both durations grow with the size of the state and
	// on slower machines.
	startFactor = 20
)

// Guard is called just before the log is rebuilt, and can veto the rebuild by returning an error. It receives the
// voters that did not respond. If this host does not know the voters, it receives all hosts that did not respond.
type Guard func(ctx context.Context, unheard []rpc.Server) error

// Recover rebuilds the log from the data of the reachable hosts.
func (r *Recovery) Recover(ctx context.Context, guard Guard) (Report, error) {
	report, err := r.rebuild(ctx, nil, false, guard)
	if err != nil {
		return Report{}, fmt.Errorf("recover the cluster state: %w", err)
	}
	return report, nil
}

// Restore is like Recover, but also uses a backup.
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

// checkCluster rejects a backup that belongs to a different cluster than this host. If this host has no cluster, it
// compares the backup with the clusters of the hosts in JOIN.
func (r *Recovery) checkCluster(ctx context.Context, backup *cluster.State) error {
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

// rebuild creates a new log with this host as its only voter. backup may be nil. alone indicates that this host is
// already the sole voter and that its log was rolled back.
func (r *Recovery) rebuild(ctx context.Context, backup *cluster.State, alone bool, guard Guard) (Report, error) {
	select {
	case r.rebuildLock <- struct{}{}:
		defer func() { <-r.rebuildLock }()
	case <-time.After(timeout):
		return Report{}, errors.New("another rebuild is in progress")
	case <-ctx.Done():
		return Report{}, fmt.Errorf("another rebuild is in progress: %w", ctx.Err())
	}
	if !alone {
		r.awaitOwnLog(ctx)
	}
	id, more := r.Self.Cluster(), rules.New()
	if backup != nil {
		id, more = backup.Cluster, backup
	}
	all, places, err := r.askAll(ctx, id, more)
	if err == nil {
		err = ctx.Err() // hosts that would block the rebuild may not have been queried
	}
	if err != nil {
		return Report{}, err
	}
	var known []netip.AddrPort // addresses of this host, as known to other hosts
	for _, i := range all {
		if i.Leader.Host != "" && !(alone && i.Leader.Host == r.Self.Host) && !r.Peers.HasSteppedDown(ctx, i.Leader) {
			return Report{}, hasLeaderError(i)
		}
		if backup != nil && rules.Newer(i.State, backup) {
			return Report{}, fmt.Errorf("the cluster state on %s (generation %d, index %d) is newer than the backup (generation %d, index %d), so restoring would undo later changes; run `isthmus recover` on a member to rebuild the cluster from the newer state", i.Host.Name, i.State.Gen, i.State.Index, backup.Gen, backup.Index)
		}
		known = append(known, i.State.Hosts[r.Self.Host].Address)
		if i.Leader.Host == r.Self.Host {
			known = append(known, i.Leader.Address)
		}
	}
	if err := r.fetchFull(ctx, id, all, places, more); err != nil {
		return Report{}, err
	}
	if backup != nil {
		all = append([]rpc.Inventory{{Host: cluster.Host{Name: "the backup"}, State: backup}}, all...)
	}
	base, source := newest(all)
	if base.Hosts[r.Self.Host].Tombstone {
		return Report{}, errors.New("this host was removed from the cluster; run this command on another member, and `isthmus reset` here")
	}
	if why := r.Identity.CheckSelf(ctx, base, known...); why != nil {
		r.Self.SetRefusal(why)
		return Report{}, why
	}
	if guard != nil {
		if err := guard(ctx, r.unresponsiveVoters(base, all)); err != nil {
			return Report{}, err
		}
	}
	began := time.Now()
	next, report := renew(base, all)
	report.Base = source
	if err := rules.Check(next); err != nil { // the new log repeats this check, but only after the old log is deleted
		return Report{}, err
	}
	if err := ctx.Err(); err != nil {
		return Report{}, err
	}
	if !alone && r.Self.IsLeader() && r.Server.IsSoleVoter() { // The log of an interrupted rebuild has started in the meantime.
		return Report{}, errors.New("the cluster still has a leader: this host has just started its Raft log, so there is nothing to recover")
	}

	// The old log is about to be replaced, so the rebuild continues even if the user cancels the command.
	if !alone {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), 2*(timeout+startFactor*time.Since(began)))
		defer cancel()
	}

	r.Log.Info("replacing the Raft log")
	if err := r.Server.CreateLog(ctx, cluster.Command{Host: r.Self.Host, Rebuild: &cluster.Rebuild{State: next}}); err != nil {
		return Report{}, err
	}

	r.Log.Info("wrote the new Raft log")
	if err := r.await(ctx, next.Gen, timeout+startFactor*time.Since(began)); err != nil {
		return Report{}, err
	}
	r.Log.WithField("generation", next.Gen).WithField("base", source).WithField("fenced", len(report.Fenced)).Warn("rebuilt the cluster state")
	r.announce(ctx, next)
	return report, nil
}

// awaitOwnLog gives the log of a sole voter time to start. If the plugin was killed during a rebuild, that log is the
// result of the rebuild.
func (r *Recovery) awaitOwnLog(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, timeout/3)
	defer cancel()

	for r.Server.IsSoleVoter() && r.Server.LogError() == nil && r.Self.Refusal() == nil {
		changed := r.Self.Changed()
		if r.leader().Host != "" || !notify.Wait(ctx, changed, time.Second) {
			return
		}
	}
}

// hasLeaderError returns the refusal to rebuild a cluster whose leader serves the host of i.
func hasLeaderError(i rpc.Inventory) error {
	err := fmt.Errorf("the cluster still has a leader: %s serves %s, so there is nothing to recover", i.Leader, i.Host.Name)
	if i.State.Gen > 1 {
		return fmt.Errorf("%w; an earlier rebuild has completed (generation %d)", err, i.State.Gen)
	}

	return err
}

// unresponsiveVoters returns the servers to pass to a Guard.
func (r *Recovery) unresponsiveVoters(base *cluster.State, all []rpc.Inventory) (out []rpc.Server) {
	responded := map[cluster.HostID]bool{r.Self.Host: true}
	for _, i := range all {
		responded[i.Host.ID] = true
	}
	voters := slices.Clone(r.Peers.Servers())
	if len(voters) == 0 {
		for id := range r.Peers.Members(base) {
			voters = append(voters, rpc.Server{Host: id, Name: base.HostName(id), Address: base.Hosts[id].Address, Suffrage: rpc.Voting})
		}
	}
	for _, v := range voters {
		if v.Suffrage == rpc.Voting && !responded[v.Host] && !base.Hosts[v.Host].Tombstone {
			out = append(out, v)
		}
	}
	slices.SortFunc(out, func(a, b rpc.Server) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// await waits until this host serves a state of generation gen. The log has already been written, so it starts even if
// await times out.
func (r *Recovery) await(ctx context.Context, gen uint64, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		changed := r.Self.Changed()
		if available, _ := r.Self.Available.Get(); available && r.Self.IsLeader() && r.Cache.State().Gen >= gen {
			return nil
		}
		if !notify.Wait(ctx, changed, time.Second) {
			return fmt.Errorf("the new Raft log was written but is not in service yet (%s); do not repeat this command, and check `isthmus status`", r.Problem())
		}
	}
}

// announce notifies all hosts that the log was rebuilt. Hosts that miss the notification learn of the rebuild when they
// next search for the servers.
func (r *Recovery) announce(ctx context.Context, state *cluster.State) {
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	req := rpc.LogRebuiltRequest{Cluster: state.Cluster, Gen: state.Gen, Servers: r.Peers.Servers()}
	var notifying sync.WaitGroup
	for _, addresses := range r.Peers.Members(state) {
		for _, at := range addresses {
			notifying.Go(func() { _, _ = rpc.LogRebuilt.Call(ctx, r.Peers.Client, at, req) })
		}
	}
	notifying.Wait()
}

const (
	backupFormat = 1
	backupLimit  = rpc.MaxPacked
)

// Backup is the file format of a backup. It contains the cluster state without the stored request results.
type Backup struct {
	Format   int             `json:"format"`
	Cluster  cluster.ID      `json:"cluster"`
	Gen      uint64          `json:"gen"`
	Index    uint64          `json:"index"`
	Checksum string          `json:"checksum"` // SHA-256 of the state as compact JSON
	State    json.RawMessage `json:"registry"`
}

// WriteBackup writes r in the Backup format.
func WriteBackup(to io.Writer, r cluster.State) error {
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

// readBackup validates a backup and returns its cluster state.
func readBackup(from io.Reader) (*cluster.State, error) {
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
	if err := json.Compact(&body, file.State); err != nil {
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
