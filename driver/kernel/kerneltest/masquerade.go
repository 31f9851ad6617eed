package kerneltest

import (
	"context"
	"net/netip"
)

// LacksMasquerade implements kernel.Kernel. It always returns false, because the fake has no Docker bridges.
func (f *Fake) LacksMasquerade(context.Context, string, netip.Prefix) (bool, error) {
	return false, nil
}

// BypassedRules implements kernel.Kernel. The fake has no third-party rules.
func (f *Fake) BypassedRules(context.Context, string, netip.Prefix, []netip.Prefix) (map[netip.Prefix]string, error) {
	return nil, nil
}
