package networks

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/everywhere"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// CompareOptions implements everywhere.Config.CompareOptions.
func CompareOptions(n cluster.Network, updates map[string]string) everywhere.LostOptions {
	changes, isWeaker := driver.MissingUpdates(n, updates)

	var reversed []driver.OptionChange
	for _, c := range changes {
		reversed = append(reversed, driver.OptionChange{Option: c.Option, Old: c.New, New: c.Old})
	}

	return everywhere.LostOptions{Restore: driver.UndoSettings(changes), Confirm: driver.UndoSettings(reversed), IsWeaker: isWeaker}
}

// Export returns the commands that create the given shared networks, and the other isthmus networks of this host.
func (e *Engine) Export(ctx context.Context, shared []everywhere.History) ([]report.Export, error) {
	name, err := e.driverName(ctx)
	if err != nil {
		return nil, err
	}

	local, err := e.Networks(ctx)
	if err != nil {
		return nil, err
	}

	byName := map[string]report.Export{}

	// Docker has only the original options of a shared network, so they are replaced below.
	for _, n := range local {
		if agreed, _ := e.State().NetworkOf(n.Template.Pools()); n.Ours {
			t := everywhere.WithEncryption(n.Template, agreed.Def)
			byName[t.Name] = report.Export{Name: t.Name, Command: createCommand(networkFromTemplate(t, name))}
		}
	}

	for _, h := range shared {
		export := report.Export{Name: h.Shared.Name, Command: createCommand(networkFromTemplate(h.Shared.Template, name))}
		if h.IsRemoved {
			export.RemovedAt = h.RemovedAt
			export.RemovedOn = h.RemovedOn
		}

		if _, isReplaced := byName[export.Name]; !isReplaced || !h.IsRemoved {
			byName[export.Name] = export
		}
	}

	return slices.SortedFunc(maps.Values(byName), func(a, b report.Export) int { return cmp.Compare(a.Name, b.Name) }), nil
}

// createCommand returns the shell command that creates a network.
func createCommand(n engine.Network) string {
	words := []string{"docker network create"}

	add := func(flag, value string) {
		if value != "" {
			words = append(words, flag, problem.Quote(value))
		}
	}
	addPairs := func(flag string, pairs map[string]string) {
		for _, key := range slices.Sorted(maps.Keys(pairs)) {
			add(flag, key+"="+pairs[key])
		}
	}
	addIf := func(isSet bool, flag string) {
		if isSet {
			words = append(words, flag)
		}
	}

	add("-d", n.Driver)
	add("--ipam-driver", n.IPAM.Driver)
	addPairs("--ipam-opt", n.IPAM.Options)

	for _, c := range n.IPAM.Config {
		add("--subnet", c.Subnet)
		add("--ip-range", c.IPRange)
		add("--gateway", c.Gateway)
		addPairs("--aux-address", c.AuxiliaryAddresses)
	}

	addIf(n.EnableIPv4 != nil, "--ipv4=false")
	addIf(n.EnableIPv6, "--ipv6")
	addIf(n.Internal, "--internal")
	addIf(n.Attachable, "--attachable")
	addPairs("--label", n.Labels)
	addPairs("-o", n.Options)
	addIf(strings.HasPrefix(n.Name, "-"), "--")

	return strings.Join(append(words, problem.Quote(n.Name)), " ")
}
