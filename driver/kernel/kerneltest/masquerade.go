package kerneltest

import (
	"context"
	"net/netip"
)

// LacksMasquerade implements kernel.Kernel. The fake has none of Docker's bridges.
func (f *Fake) LacksMasquerade(context.Context, string, netip.Prefix) (bool, error) {
	return false, nil
}
