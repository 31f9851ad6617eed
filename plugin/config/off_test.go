package config

import (
	"reflect"
	"strings"
	"testing"
)

// TestSpellingsOfOff finds the settings that can be disabled by their help texts, so that it also covers new settings.
func TestSpellingsOfOff(t *testing.T) {
	for field := range reflect.TypeFor[Settings]().Fields() {
		name := field.Tag.Get("env")
		hasOff := strings.Contains(field.Tag.Get("placeholder"), "off")
		if !hasOff && !strings.HasSuffix(field.Tag.Get("help"), " if empty.") && name != "BGP_COMMUNITIES" {
			continue
		}

		t.Run(name, func(t *testing.T) {
			t.Setenv("BGP_PEERS", "192.0.2.1 as=65000")

			with := func(value string) Config {
				t.Setenv(name, value)

				c, err := check(t, "--node-name=host1", "--bgp-as=65001")
				if err != nil {
					t.Error(err)
				}

				return c
			}

			want := with("")
			if hasOff {
				want = with("off")
			}

			for _, value := range []string{"OFF", "false", "No", "0", ` "False" `} {
				if got := with(value); !reflect.DeepEqual(got, want) {
					t.Errorf("%q: got %+v, want %+v", value, got, want)
				}
			}
		})
	}
}
