package kerneltest

import (
	"context"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// LacksMasquerade implements kernel.Kernel. It always returns false, because the fake has no Docker bridges.
func (f *Fake) LacksMasquerade(context.Context, string, netip.Prefix) (bool, error) {
	return false, nil
}

// SetGatewayObstacles sets the result of GatewayObstacles.
func (f *Fake) SetGatewayObstacles(obstacles ...problem.Problem) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.obstacles = obstacles
}

// GatewayObstacles implements kernel.Kernel. Fail can make it fail as "obstacles LINK".
func (f *Fake) GatewayObstacles(ctx context.Context, link string, _ []netip.Prefix) ([]problem.Problem, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	return slices.Clone(f.obstacles), f.injectedError(ctx, "obstacles "+link)
}

// SetLinkRules sets the results of RuleForLink by interface name.
func (f *Fake) SetLinkRules(chains map[string]string) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.linkRules = chains
}

// RuleForLink implements kernel.Kernel.
func (f *Fake) RuleForLink(_ context.Context, link string) (string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	return f.linkRules[link], nil
}
