package nft_test

import (
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
)

func TestCheck(t *testing.T) {
	host := kerneltest.TypicalHost()
	for _, o := range host {
		if err := nft.Check(o, host); err != nil {
			t.Errorf("%s: %v", o, err)
		}
	}

	tunnel, subnet := netip.MustParseAddrPort("192.0.2.1:8475"), netip.MustParsePrefix("10.1.0.0/16")
	for name, g := range map[string]kernel.Guard{
		"unknown rule":              {Rule: "other", Dev: "eth0"},
		"no interface":              {Rule: kernel.DropInput},
		"no recorded interface":     {Rule: kernel.DropTransit4},
		"no outgoing interface":     {Rule: kernel.AllowOffLink, Subnet: subnet},
		"no peer":                   {Rule: kernel.AllowVTEP},
		"IPv6 spare address":        {Rule: kernel.CloseSpare, Peer: netip.MustParseAddr("fd01::2")},
		"no tunnel":                 {Rule: kernel.OnlyEncrypted},
		"kind without a tunnel":     {Rule: kernel.NoTrack, Kind: kernel.Bridge, Tunnel: tunnel},
		"field without a meaning":   {Rule: kernel.DropUnknownVTEPs, Kind: kernel.GRE, Tunnel: tunnel},
		"no subnet":                 {Rule: kernel.OnlyPublished},
		"address as a subnet":       {Rule: kernel.OnlyPublished, Subnet: netip.MustParsePrefix("10.1.0.1/16")},
		"tunnel outside its subnet": {Rule: kernel.OnlyOnLink, Tunnel: tunnel, Subnet: subnet, Out: "eth0"},
		"tunnel without a subnet":   {Rule: kernel.OnlyOnLink, Tunnel: tunnel, Out: "eth0"},
		"IPv4 ports":                {Rule: kernel.DropProxied, Ports: kernel.PortRange{Proto: "tcp", Addr: tunnel.Addr(), First: 1, Last: 1}},
	} {
		if nft.Check(g, host) == nil {
			t.Errorf("%s: %s is accepted", name, g)
		}
	}
}
