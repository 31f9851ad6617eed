package main

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"runtime/metrics"
	"runtime/pprof"
	"strconv"
	"syscall"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
	"github.com/isthmus-net/isthmus/internal/ledger/recovery"
	"github.com/isthmus-net/isthmus/internal/transport"
)

var secret = []byte("of hosts on loopback")

// A request is a command for a host process, which responds with a reply.
type request struct {
	Restore        *[2]int // restores a cluster state with this many hosts and networks
	SimulatedAddrs int     // sets the addresses of this many simulated hosts, as gossip would
	Propose        []cluster.Command
	Create         int    // starts both drivers and creates this many networks through them
	Records        bool   // with Create: the simulated hosts publish gossip records
	Containers     int    // with Create: the number of containers on each simulated host
	Start          *start // starts a container on a simulated host
	ToggleMember   bool   // makes a simulated host fail, or recover if it has failed
	Profile        string // starts a CPU profile in this file
	StopProfile    bool
	Collect        bool // collects garbage, as Go does every two minutes anyway
}

type reply struct {
	Error     string
	Status    ledger.Status
	Converged bool // gossip has converged
	Size      int  // size of the restored cluster state as JSON
	Cost      cost
	Memory    float64 // live heap in bytes
}

// cost holds CPU seconds and the bytes written to disk, sent and received.
type cost [4]float64

func (c cost) plus(d cost, times float64) cost {
	for i := range c {
		c[i] += d[i] * times
	}
	return c
}

// process is the parent's handle for a real host process.
type process struct {
	dir   string
	index int
	cmd   *exec.Cmd
	in    *json.Encoder
	out   *json.Decoder
}

func keyOf(index int) ed25519.PrivateKey { return ledgertest.KeyOf(-1 - index) }

func (p *process) id() cluster.HostID {
	return cluster.HostIDOf(keyOf(p.index).Public().(ed25519.PublicKey))
}

// addressOf returns a loopback address for a host that is unique among concurrent runs on this machine.
func addressOf(run, index int) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, byte(1 + run>>8%250), byte(run), 1}), uint16(20000+index))
}

func (p *process) start() error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	p.cmd = exec.Command(self, "host", p.dir, strconv.Itoa(p.index))
	p.cmd.Stderr = os.Stderr
	in, e1 := p.cmd.StdinPipe()
	out, e2 := p.cmd.StdoutPipe()
	p.in, p.out = json.NewEncoder(in), json.NewDecoder(out)
	return errors.Join(e1, e2, p.cmd.Start())
}

func (p *process) kill() {
	if p.cmd != nil && p.cmd.Process != nil {
		_ = p.cmd.Process.Kill()
		_ = p.cmd.Wait()
	}
}

func (p *process) call(o request) (a reply, err error) {
	if err = p.in.Encode(o); err == nil {
		err = p.out.Decode(&a)
	}
	if a.Error != "" {
		err = errors.New(a.Error)
	}
	if err != nil {
		return a, fmt.Errorf("host%d: %w", p.index, err)
	}
	return a, nil
}

// host is the state of a real host inside its own process.
type host struct {
	transport *transport.Transport
	ledger    *ledger.Ledger
	gossip    *gossip.Cluster
	db        *bbolt.DB
	plugin    *plugin // only on the measured host
	records   []cluster.Record
}

// serve runs a host until its input is closed.
func serve(args []string) error {
	index, err := strconv.Atoi(args[1])
	if err != nil {
		return err
	}
	h, err := open(filepath.Join(args[0], args[1]), index)
	if err != nil {
		return err
	}
	h.gossip.Publish(nil) // Gossip converges only after all hosts have published, and plans are not cached until then.
	for _, run := range []func(context.Context) error{h.transport.Run, h.ledger.Run, h.gossip.Run} {
		go func() { check(run(context.Background())) }()
	}
	for in, out := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout); ; {
		var o request
		if in.Decode(&o) != nil {
			return nil
		}
		if err := out.Encode(h.do(o)); err != nil {
			return err
		}
	}
}

func discardLogger() logrus.FieldLogger {
	log := logrus.New()
	log.SetOutput(io.Discard)
	return log
}

func open(dir string, index int) (*host, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	db, err := bbolt.Open(filepath.Join(dir, "state.db"), 0o600, nil)
	if err != nil {
		return nil, err
	}
	h, key, at, name, log := &host{db: db}, keyOf(index), addressOf(os.Getppid(), index), fmt.Sprint("host", index), discardLogger()
	if h.transport, err = transport.Listen(transport.Config{Address: at, Secret: secret, Identity: key, Log: log, Cluster: ledgerCluster{host: h}}); err != nil {
		return nil, err
	}
	var join []string
	for i := range 3 {
		join = append(join, addressOf(os.Getppid(), i).String())
	}
	if h.ledger, err = ledger.Open(ledger.Config{
		Transport: h.transport, DB: db, Dir: filepath.Join(dir, "raft"), Host: h.transport.Host(), Join: join, Log: log,
		Self: cluster.Hello{PublicKey: key.Public().(ed25519.PublicKey), Name: name, VTEP: at.Addr(), Address: at},
	}); err != nil {
		return nil, err
	}
	h.gossip, err = gossip.Open(gossip.Config{
		ID: h.transport.Host(), Transport: h.transport, Ledger: unlisted{h.ledger}, Join: join, DB: db, Identity: key, Log: log,
		Info: cluster.HostInfo{Name: name, VTEP: at.Addr(), MTU: 1500},
	})
	return h, err
}

// ledgerCluster gives the transport the cluster ID of a host's ledger.
type ledgerCluster struct {
	transport.OpenCluster
	host *host
}

func (c ledgerCluster) ID() cluster.ID { return c.host.ledger.ID() }

// unlisted hides the hosts in the cluster state from gossip, because most of them are simulated and only follow the
// Raft log.
type unlisted struct{ *ledger.Ledger }

func (unlisted) State() *cluster.State { return &cluster.State{} }

func (h *host) do(o request) (a reply) {
	var err error
	if o.Create > 0 {
		if h.plugin, err = startPlugin(h); err == nil {
			err = h.plugin.createNetworks(context.Background(), o.Create, o.Containers, o.Records)
		}
	}
	if o.Start != nil {
		h.plugin.view.startContainer(*o.Start)
	}
	if o.ToggleMember {
		h.plugin.view.toggleMember()
	}
	if o.Restore != nil {
		a.Size, err = h.restore(o.Restore[0], o.Restore[1])
	}
	if o.SimulatedAddrs > 0 {
		at := map[cluster.HostID]netip.AddrPort{}
		for i := range o.SimulatedAddrs {
			at[cluster.HostIDOf(ledgertest.KeyOf(i).Public().(ed25519.PublicKey))] = addressOf(os.Getppid(), realHosts+i)
		}
		h.ledger.UpdateAddresses(at)
	}
	for i := 0; err == nil && i < len(o.Propose); i++ {
		var res cluster.Result
		if res, err = h.ledger.Propose(context.Background(), o.Propose[i]); res.Lease.ID != 0 {
			h.records = append(h.records, cluster.Record{Claim: res.Lease.Claim()})
			h.gossip.Publish(h.records)
		}
	}
	if o.Collect {
		debug.FreeOSMemory()
	}
	if o.Profile != "" {
		err = errors.Join(err, startProfile(o.Profile))
	}
	var used syscall.Rusage
	if err = errors.Join(err, syscall.Getrusage(syscall.RUSAGE_SELF, &used)); err != nil {
		a.Error = err.Error()
	}
	live, traffic := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}, h.transport.Traffic()
	metrics.Read(live)
	a.Status, a.Memory = h.ledger.Status(), float64(live[0].Value.Uint64())
	a.Converged = h.gossip.Converged()
	a.Cost = cost{time.Duration(used.Utime.Nano() + used.Stime.Nano()).Seconds(), 512 * float64(used.Oublock), float64(traffic.Sent), float64(traffic.Received)}
	if o.StopProfile {
		pprof.StopCPUProfile()
	}
	return a
}

func startProfile(path string) error {
	f, err := os.Create(path) // closed when the process ends
	if err != nil {
		return err
	}
	return pprof.StartCPUProfile(f)
}

func (h *host) restore(hosts, networks int) (size int, err error) {
	var backup, compact bytes.Buffer
	if err := recovery.WriteBackup(&backup, *ledgertest.Large(hosts, networks)); err != nil {
		return 0, err
	}
	if err := json.Compact(&compact, backup.Bytes()); err != nil {
		return 0, err
	}
	size = compact.Len()
	_, err = h.ledger.Restore(context.Background(), &backup, nil)
	return size, err
}
