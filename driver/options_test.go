package driver

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// An optionSample is two networks that differ in one option. Both have the options in common.
type optionSample struct {
	common, before, after string
	effects               string // the expected results of optionEffects
}

const (
	lanOptions      = "parent=eth0 mode="
	externalOptions = "vni=9 vteps=192.168.202.8"
)

// optionSamples has a sample for each option. If an option can weaken a network, the sample changes it in that direction.
var optionSamples = map[string]optionSample{
	"mode":          {"", "mode=host-gw", "mode=routed", "cluster host weakens"},
	"mtu":           {"", "mtu=1300", "mtu=1400", "cluster updatable"},
	"vni":           {"", "vni=8", "vni=9", "cluster"},
	"attach":        {"", "attach=macvlan", "attach=bridge", "host"},
	"discovery":     {externalOptions, "discovery=gossip", "discovery=multicast group=239.1.2.3", "cluster"},
	"group":         {"vni=9", "group=239.1.2.3", "group=239.1.2.4", "cluster"},
	"vteps":         {"vni=9", "vteps=192.168.202.8", "vteps=192.168.202.9", "host weakens"},
	"port":          {externalOptions, "port=4790", "port=4791", "cluster"},
	"arp":           {"", "arp=suppress", "arp=flood", "cluster"},
	"bum":           {"", "bum=replicate", "bum=none", "cluster"},
	"encrypt":       {"", "encrypt=wireguard", "encrypt=off", "cluster updatable weakens"},
	"gateway":       {"", "gateway=docker", "gateway=distributed", "cluster host weakens"},
	"parent":        {"mode=macvlan", "parent=eth0", "parent=eth1", "host weakens"},
	"vlan_protocol": {lanOptions + "macvlan", "", "vlan_protocol=802.1ad", "host"},
	"macvlan_mode":  {lanOptions + "macvlan", "macvlan_mode=private", "macvlan_mode=bridge", "cluster weakens"},
	"source":        {lanOptions + "macvlan macvlan_mode=source", "", "source=02:00:00:00:00:01", "host weakens"},
	"bcqueue":       {lanOptions + "macvlan", "", "bcqueue=5", "host"},
	"ipvlan_mode":   {lanOptions + "ipvlan", "ipvlan_mode=l2", "ipvlan_mode=l3", "cluster weakens"},
	"ipvlan_flag":   {lanOptions + "ipvlan", "ipvlan_flag=private", "ipvlan_flag=bridge", "cluster weakens"},
	"host_access":   {lanOptions + "macvlan", "", "host_access=on", "host weakens"},
	"fallback":      {"mode=host-gw", "fallback=gre", "fallback=ipip", "cluster updatable"},
	"nat":           {"mode=routed", "", "nat=off", "host updatable weakens"},
	"inbound":       {"mode=routed", "inbound=published", "inbound=all", "host updatable weakens"},
	"bgp":           {"mode=routed", "", "bgp=on", "host weakens"},
	"overlap":       {"mode=routed", "", "overlap=on", ""},
	"route_to":      {"mode=routed", "route_to=10.8.0.0/16", "route_to=10.9.0.0/16", "cluster updatable weakens"},
	"ipam":          {"", "", "ipam=foreign", "host"},
	"space":         {"", "space=a", "space=b", ""},
	"same_as":       {"", "same_as=a", "same_as=b", ""},
	"everywhere":    {"", "", "everywhere=on", ""},
	"fast":          {"", "", "fast=off", "host updatable"},
	"allow_from":    {"", "allow_from=web", "allow_from=db", "updatable weakens"},
	"allow_to":      {"", "allow_to=web", "allow_to=db", "updatable weakens"},
	"vip":           {"", "vip.web=10.1.0.8", "vip.web=10.1.0.9", "updatable"},
	"labels":        {"", "labels.proxy=caddy", "labels.proxy=traefik", "updatable weakens"},
}

// forEachOption runs a subtest with the sample of each option.
func forEachOption(t *testing.T, test func(t *testing.T, key string, s optionSample)) {
	for _, option := range intent.OptionKeys {
		t.Run(option.Key, func(t *testing.T) {
			s, exists := optionSamples[option.Key]
			if !exists {
				t.Fatal("the option needs a row in optionSamples")
			}

			test(t, option.Key, s)
		})
	}
}

// createdWith returns a shared network with the given options, as a host and as the cluster store it.
func (h *host) createdWith(t *testing.T, options ...string) (intent.Network, cluster.Network) {
	local, shared := describeNetwork(t, strings.Join(options, " "))

	requested := plan.ModeOf(local.Options.Mode).Define(local, h.planInput())
	local.Def = intent.Complete(requested, requested)
	shared.Def = local.Def
	shared.Pools = local.Pools

	return local, shared
}

// optionEffects returns where two networks conflict, whether key can be updated, and whether after is weaker than before.
func optionEffects(key string, before, after intent.Network) string {
	_, notUpdatable := intent.UpdatableKey(key)

	before.ID = "before"
	in := intent.Intent{Networks: map[string]intent.Network{before.ID: before}}

	effects := map[string]bool{
		"cluster":   intent.Contradicts(after.Def, before.Def),
		"host":      in.Conflict(after) != nil,
		"updatable": notUpdatable == nil,
		"weakens":   slices.Equal(before.WeakenedBy(after.Def, after.Options), []string{key}),
	}
	maps.DeleteFunc(effects, func(_ string, applies bool) bool { return !applies })

	return strings.Join(slices.Sorted(maps.Keys(effects)), " ")
}

// TestOptionEffects checks that the properties in the declaration of each option have their effects.
func TestOptionEffects(t *testing.T) {
	h := startHost(t)

	forEachOption(t, func(t *testing.T, key string, s optionSample) {
		before, _ := h.createdWith(t, s.common, s.before)
		after, _ := h.createdWith(t, s.common, s.after)
		fullKey, _, _ := strings.Cut(s.after, "=")

		if got := optionEffects(fullKey, before, after); got != s.effects {
			t.Errorf("the change has the effects %q, want %q", got, s.effects)
		}

		for _, option := range intent.OptionKeys {
			isExpected := option.Key == key || strings.Contains(s.after, " "+option.Key+"=")
			if hasChanged := !maps.Equal(option.SettingsIn(before), option.SettingsIn(after)); hasChanged != isExpected {
				t.Errorf("option %s has changed from %v to %v", option, option.SettingsIn(before), option.SettingsIn(after))
			}

			if option.Key == key && option.IsInDefinition() != strings.Contains(s.effects, "cluster") {
				t.Error("matchInCluster disagrees with Mode.Define or with Definition.Differences")
			}
		}
	})
}

// TestOptionUpdates passes each option through an update. The result must equal a network that was created with the new
// value, also after the update of another option.
func TestOptionUpdates(t *testing.T) {
	h := startHost(t)

	forEachOption(t, func(t *testing.T, key string, s optionSample) {
		local, shared := h.createdWith(t, s.common, s.before)

		update := func(setting string) error {
			draft, err := h.updates.Draft(shared, strings.Fields(setting), nil)
			if err != nil {
				return err
			}

			shared = draft.Command.ApplyTo(shared, shared.Shared.Revision+1)
			local, err = updatedCopy(local, shared)

			return err
		}
		expect := func(options ...string) {
			t.Helper()

			want, _ := h.createdWith(t, options...)
			want.Options.Encrypt = local.Options.Encrypt // An update makes encrypt=off explicit.

			if local.Options != want.Options || local.Def != want.Def {
				t.Errorf("%s: the host has\n%+v\n%+v, want\n%+v\n%+v", options, local.Options, local.Def, want.Options, want.Def)
			}
		}

		err := update(s.after)
		if !strings.Contains(s.effects, "updatable") {
			if !strings.Contains(errorText(err), "cannot be updated") {
				t.Errorf("the update returns %v", err)
			}

			local, shared = h.createdWith(t, s.common, s.after)
		} else if err != nil {
			t.Fatal(err)
		}
		expect(s.common, s.after)

		other := "fast=off"
		if key == "fast" {
			other = "mtu=1300"
		}

		if err := update(other); err != nil {
			t.Fatal(err)
		}
		expect(s.common, s.after, other)
	})
}

// TestFixedOptions changes each option that cannot be updated in the template, as a later release might.
func TestFixedOptions(t *testing.T) {
	h := startHost(t)

	forEachOption(t, func(t *testing.T, key string, s optionSample) {
		local, _ := h.createdWith(t, s.common, s.before)
		_, shared := h.createdWith(t, s.common, s.after)
		shared.Shared.Revision = 1

		_, err := updatedCopy(local, shared)
		refusal, _ := errors.AsType[intent.NotUpdatableError](err)

		if slices.Contains(refusal.Options, key) == strings.Contains(s.effects, "updatable") {
			t.Errorf("the host returns %v", err)
		}
	})
}

// TestOptionsThatHostsResolve checks that a value which differs from the template on purpose does not prevent an update.
func TestOptionsThatHostsResolve(t *testing.T) {
	h := startHost(t)

	for _, c := range []struct{ template, local string }{
		{"", "attach=macvlan"},
		{"attach=AUTO", "attach=bridge"},
		{"mode=macvlan parent=eth0 parent.host1=eth1 parent.host2=eth2", "mode=macvlan parent=eth1"},
		{"mode=macvlan parent=eth0 parent.host2=eth2", "mode=macvlan parent=eth0"},
		{"mode=macvlan parent.old-name=eth1 parent.z=eth2", "mode=macvlan parent=eth1"},
		{"vni=9 group=239.1.2.3 parent=eth0 parent.host2=eth2", "vni=9 group=239.1.2.3 parent=eth0"},
		{"vni=9 group=239.1.2.3 parent.host1=eth1 parent.host2=eth2", "vni=9 group=239.1.2.3 parent=eth1"},
		{"gateway=docker arp=suppress com.docker.network.bridge.name=br0", ""},
	} {
		local, shared := h.createdWith(t, c.local)
		shared.Shared.Options = optionMap(c.template)

		if _, err := updatedCopy(local, shared); err != nil {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func optionMap(options ...string) map[string]string {
	out := map[string]string{}
	for option := range strings.FieldsSeq(strings.Join(options, " ")) {
		key, value, _ := strings.Cut(option, "=")
		out[key] = value
	}

	return out
}

// TestOptionsWithExternalVTEPs checks that no option of overlays is ignored in a VXLAN that behaves like a macvlan network.
func TestOptionsWithExternalVTEPs(t *testing.T) {
	parse := func(options ...string) error {
		_, err := intent.ParseOptions(optionMap(options...), "")

		return err
	}

	forEachOption(t, func(t *testing.T, key string, s optionSample) {
		describesVXLAN := slices.Contains([]string{"mode", "vni", "discovery", "group", "vteps", "port"}, key)
		worksInLAN := parse(lanOptions+"macvlan", s.after) == nil
		if describesVXLAN || worksInLAN {
			return
		}

		// One of the two values is not the default.
		got := errorText(parse(externalOptions, s.before)) + errorText(parse(externalOptions, s.after))
		if !strings.Contains(got, "option "+key+" ") {
			t.Errorf("the option needs NeedsOverlay: %q", got)
		}
	})
}
