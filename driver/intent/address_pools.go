package intent

import (
	"encoding/binary"
	"net/netip"
	"strconv"
	"strings"
)

// AddressPool is a range from which Docker allocates the subnets of its own networks.
type AddressPool struct {
	Base netip.Prefix
	Size int // the prefix length of each subnet
}

// DockerPools are Docker's default IPv4 pools (moby, daemon/libnetwork/ipamutils).
var DockerPools = []AddressPool{
	{netip.MustParsePrefix("172.17.0.0/16"), 16},
	{netip.MustParsePrefix("172.18.0.0/15"), 16},
	{netip.MustParsePrefix("172.20.0.0/14"), 16},
	{netip.MustParsePrefix("172.24.0.0/13"), 16},
	{netip.MustParsePrefix("192.168.0.0/16"), 20},
}

// parseAddressPool parses the flag of dockerd, which has the form base=SUBNET,size=BITS. dockerd has already validated it.
func parseAddressPool(text string) (pool AddressPool) {
	for field := range strings.SplitSeq(strings.ToLower(text), ",") {
		switch key, value, _ := strings.Cut(field, "="); key {
		case "base":
			pool.Base, _ = netip.ParsePrefix(value)
		case "size":
			pool.Size, _ = strconv.Atoi(value)
		}
	}

	return pool
}

// Candidates returns one address of an IPv4 subnet for each of Docker's possible subnets that overlap it, up to a limit.
func (d Daemon) Candidates(subnet netip.Prefix) (out []netip.Addr) {
	const limit = 256

	pools := d.AddressPools
	if len(pools) == 0 {
		pools = DockerPools
	}

	for _, pool := range pools {
		if !pool.Base.Overlaps(subnet) {
			continue
		}

		shared := subnet
		if pool.Base.Bits() > subnet.Bits() {
			shared = pool.Base.Masked()
		}

		size := min(max(pool.Size, shared.Bits()), 32)
		first := binary.BigEndian.Uint32(shared.Addr().AsSlice())

		for i := range uint32(min(1<<min(size-shared.Bits(), 30), limit)) {
			a, _ := netip.AddrFromSlice(binary.BigEndian.AppendUint32(nil, first+i<<(32-size)))
			out = append(out, a)
		}
	}

	return out
}
