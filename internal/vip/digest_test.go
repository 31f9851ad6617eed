package vip

import (
	"strings"
	"testing"
)

func TestConflicts(t *testing.T) {
	own := Options("db=10.0.0.9").Union("web=10.0.0.8,fd00::8")

	for other, want := range map[Options]string{
		own:                          "",
		"":                           "",
		"cache=10.0.0.7 db=10.0.0.9": "",
		"db=10.0.0.7":                "db",
		"web=10.0.0.8":               "web",
		"web=10.0.0.8,fd00::9":       "web",
		"cache=fd00::8":              "web",
		"db=10.0.0.8":                "db web",
	} {
		if got := strings.Join(own.Conflicts(other.Digest()+"partial"), " "); got != want {
			t.Errorf("%q: got %q, want %q", other, got, want)
		}
	}
}
