package fastpath

import (
	"bytes"
	"crypto/rand"
	_ "embed" // for the compiled BPF programs
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"runtime"

	"github.com/cilium/ebpf"
	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/confinement"
)

//go:embed bpf/fastpath.o
var object []byte

// flowMemory is the maximum fraction of the host's memory to use for flows. Each direction of a flow takes about 150
// bytes.
const flowMemory = 1. / 800

// Programs is a loaded instance of the fast path's BPF programs and maps.
type Programs struct {
	*ebpf.Collection
	own       loaded
	manager   *flowManager
	blocks    map[netip.Prefix][16]byte // see SetBlocks
	subnets   map[netip.Prefix]uint32
	inherited map[ebpf.MapID]bool
}

// Load loads the programs into the kernel. They have no effect until they are attached to interfaces, which must be in
// the calling thread's network namespace.
func Load(log logrus.FieldLogger) (*Programs, error) {
	confinement.RaiseMemlock()

	err := probeDecapGSO()
	if err != nil {
		log.WithError(err).Debug("the fast path leaves GSO packets to the VXLAN device")
	}
	return load(log, err == nil)
}

// load implements Load. decapGSO reports whether probeDecapGSO succeeded.
func load(log logrus.FieldLogger, decapGSO bool) (*Programs, error) {
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, fmt.Errorf("read BPF programs: %w", err)
	}
	if spec.ByteOrder != binary.NativeEndian && binary.NativeEndian.Uint16([]byte{1, 0}) != 1 {
		return nil, fmt.Errorf("no BPF programs are available for %s", runtime.GOARCH)
	}
	var secret [8]byte
	if _, err := rand.Read(secret[:]); err != nil {
		return nil, err
	}
	if err := spec.Variables["secret"].Set(binary.NativeEndian.Uint64(secret[:])); err != nil {
		return nil, err
	}
	if err := spec.Variables["decap_gso"].Set(decapGSO); err != nil {
		return nil, err
	}
	for _, kind := range []Kind{Inner, WireGuard} {
		for _, h := range hooks {
			spec.Programs[symbolOf(kind, h)].Name = nameOf(kind, h)
		}
	}
	flows := maxFlows(memory())
	spec.Maps["flows"].MaxEntries = flows
	spec.Maps["eased"].MaxEntries = flows
	spec.Maps["tunnels"].MaxEntries = flows / 2 // only the outgoing direction of a flow has an entry
	c, err := ebpf.NewCollection(spec)
	if err != nil {
		return nil, fmt.Errorf("load BPF programs: %w", explainLoadError(err))
	}
	own, err := loadedFrom(c)
	if err != nil {
		c.Close()
		return nil, err
	}
	t, err := startFlowManager(c, log)
	if err != nil {
		c.Close()
		return nil, err
	}
	return &Programs{Collection: c, own: own, manager: t, blocks: map[netip.Prefix][16]byte{}, subnets: map[netip.Prefix]uint32{}, inherited: map[ebpf.MapID]bool{}}, nil
}

// Close releases the programs. Attached programs remain attached, but leave their flows to the kernel path.
func (p *Programs) Close() {
	p.manager.stop()
	p.Collection.Close()
}

// inherit copies state from a program that an earlier process attached. It copies the container pairs that exchange
// packets without VXLAN headers, because remote hosts may keep sending such packets for a moment. It also adopts the
// connections of which conntrack has missed packets.
func (p *Programs) inherit(id ebpf.ProgramID) {
	previous, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return
	}
	defer previous.Close()
	info, err := previous.Info()
	if err != nil {
		return
	}
	ids, _ := info.MapIDs()
	for _, id := range ids {
		if p.inherited[id] {
			continue
		}
		m, err := ebpf.NewMapFromID(id)
		if err != nil {
			continue
		}
		p.inherited[id] = true
		var key, value []byte
		switch mapInfo, err := m.Info(); {
		case err != nil:
		case mapInfo.Name == "ways" && m.ValueSize() == p.Maps["ways"].ValueSize():
			for all := m.Iterate(); all.Next(&key, &value); {
				_ = p.Maps["ways"].Update(key, value, ebpf.UpdateNoExist)
			}
		case mapInfo.Name == "eased" && m.KeySize() == p.Maps["eased"].KeySize():
			for all := m.Iterate(); all.Next(&key, &value); {
				p.manager.adopt(flowKey(key))
			}
		}
		m.Close()
	}
}

// PacketCounts returns the number of packets that the fast path has sent to and received from the physical network.
func (p *Programs) PacketCounts() (out, in uint64) {
	sum := func(key uint32) (n uint64) {
		var perCPU []uint64
		if p.Maps["carried"].Lookup(key, &perCPU) != nil {
			return 0
		}
		for _, count := range perCPU {
			n += count
		}
		return n
	}
	return sum(0), sum(1)
}

// maxFlows returns the size of the flow table for a host with the given amount of memory in bytes. The result is a
// power of two.
func maxFlows(memory uint64) uint32 {
	n := uint32(1 << 12)
	for n < 1<<18 && uint64(n)*2*150 < uint64(float64(memory)*flowMemory) {
		n *= 2
	}
	return n
}

func memory() uint64 {
	var info unix.Sysinfo_t
	if unix.Sysinfo(&info) != nil {
		return 0
	}
	return uint64(info.Totalram) * uint64(info.Unit)
}

// explainLoadError adds the likely cause to an error from loading the programs.
func explainLoadError(err error) error {
	err = confinement.ExplainBPF(err)

	var verifierErr *ebpf.VerifierError
	switch {
	case errors.As(err, new(confinement.MemlockError)): // Only kernels before 5.11 apply the limit, so raising it is not enough.
		return fmt.Errorf("%w, and the fast path needs Linux 5.13 or later", err)
	case errors.As(err, &verifierErr):
		return fmt.Errorf("the kernel lacks BPF features that are available from Linux 5.13 on: %w", verifierErr)
	}

	return err
}

// block mirrors struct block in the BPF programs.
type block struct {
	Bits uint32
	IP   [16]byte
}

func blockOf(p netip.Prefix) block {
	return block{uint32(p.Bits() + 128 - p.Addr().BitLen()), p.Addr().As16()}
}

// SetBlocks configures the encrypted fast path. vteps maps each address block to the VTEP of the WireGuard peer that
// owns it, and devices maps each subnet to the interface index of its VXLAN device. Traffic between containers with
// other addresses always keeps its VXLAN headers.
func (p *Programs) SetBlocks(vteps map[netip.Prefix]netip.Addr, devices map[netip.Prefix]uint32) error {
	blocks := make(map[netip.Prefix][16]byte, len(vteps))
	for prefix, vtep := range vteps {
		blocks[prefix] = vtep.As16()
	}
	return errors.Join(syncMap(p.Maps["blocks"], p.blocks, blocks), syncMap(p.Maps["subnets"], p.subnets, devices))
}

// syncMap updates the prefix map m so that it contains exactly want. current must mirror the contents of m, and is
// updated along with it.
func syncMap[V comparable](m *ebpf.Map, current, want map[netip.Prefix]V) error {
	for prefix := range current {
		if _, still := want[prefix]; !still {
			if err := m.Delete(blockOf(prefix)); err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
				return fmt.Errorf("delete %s from BPF map: %w", prefix, err)
			}
			delete(current, prefix)
		}
	}
	for prefix, value := range want {
		if current[prefix] != value {
			if err := m.Put(blockOf(prefix), value); err != nil {
				return fmt.Errorf("add %s to BPF map: %w", prefix, err)
			}
			current[prefix] = value
		}
	}
	return nil
}
