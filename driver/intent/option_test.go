package intent

import "testing"

// TestOptionsAreComplete checks that each declaration states the properties for which no default is safe. TestOptionEffects
// in package driver checks that the statements are true.
func TestOptionsAreComplete(t *testing.T) {
	for _, p := range OptionKeys {
		hasAccessors := p.Set != nil && p.Get != nil
		hasNamedAccessors := p.SetNamed != nil && p.GetNamed != nil && p.suffix != ""
		isUpdatable := p.Update != nil && p.Update != needsRecreation

		for property, isMissing := range map[string]bool{
			"either Set and Get, or SetNamed, GetNamed and suffix": hasAccessors == hasNamedAccessors,

			"Match":           p.Match == 0,
			"Update":          p.Update == nil,
			"Update.Copy":     isUpdatable && p.Update.Copy == nil,
			"Update.Disrupts": isUpdatable && p.Update.Disrupts == nil,
			"Weakens":         p.Weakens == nil,
		} {
			if isMissing {
				t.Errorf("option %s must state %s", p, property)
			}
		}
	}

	for _, alias := range dockerKeys {
		if p, isKnown := optionOf(alias.aliasOf); !isKnown || p.aliasOf != "" || alias.Set == nil {
			t.Errorf("option %s must state Set, and aliasOf with a key of OptionKeys", alias)
		}
	}
}
