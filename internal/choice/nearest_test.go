package choice

import "testing"

func TestNearest(t *testing.T) {
	for text, want := range map[string]string{
		"mut": "mtu", "MTU": "mtu", "encrpyt": "encrypt", "encryption": "encrypt", "allow-form": "allow_from", "allowto": "allow_to",
		"": "", "x": "", "dns": "", "colour": "",
	} {
		if got := Nearest(text, "allow_from", "allow_to", "encrypt", "mtu", "nat"); got != want {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}
