package config

import (
	"net/netip"
	"strings"
	"testing"
)

func TestDNSListen(t *testing.T) {
	for text, want := range map[string]string{
		"OFF":            netip.AddrPort{}.String(),
		"Localhost:7953": "127.0.0.1:7953",
		"[::1]:53":       "[::1]:53",
		":7953":          "specify one address",
		"0.0.0.0:53":     "specify one address",
		"192.0.2.1":      "specify one address",
		"127.0.0.1:7950": "another purpose",
	} {
		got, err := parseDNSListen(text, Config{Names: true, GossipPort: 7950})
		isWrongAddress := err == nil && got.String() != want
		isWrongError := err != nil && !strings.Contains(err.Error(), want)
		if isWrongAddress || isWrongError {
			t.Errorf("%q: got %s, %v; want %s", text, got, err, want)
		}
	}

	if _, err := parseDNSListen("127.0.0.1:7953", Config{}); err == nil {
		t.Error("DNS_LISTEN is accepted with NAMES=off")
	}
}
