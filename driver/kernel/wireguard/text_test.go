package wireguard

import (
	"encoding/hex"
	"net/netip"
	"reflect"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// The configuration text can be parsed back, and the stored form contains no statistics.
func TestConfigText(t *testing.T) {
	private, err := newKey()
	if err != nil {
		t.Fatal(err)
	}
	public, err := publicOf(hex.EncodeToString(private[:]))
	if err != nil {
		t.Fatal(err)
	}
	p := Peer{
		Key: cluster.WireGuardKey{1}, Secret: cluster.WireGuardKey{2}, Endpoint: netip.MustParseAddrPort("[2001:db8::1]:8476"),
		Allowed: []netip.Prefix{netip.MustParsePrefix("10.1.0.8/29"), netip.MustParsePrefix("fd69:7374:686d:7573::1/128")},
	}
	text := deviceConfig(private, 8476) + peerConfig(p)
	for _, said := range []string{text, persistentConfig(text + "last_handshake_time_sec=1\nrx_bytes=2\ntx_bytes=3\n")} {
		got, err := parse(said)
		if want := (State{Key: public, Port: 8476, Peers: []Peer{p}}); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, %v\nwant %+v", got, err, want)
		}
		if strings.Contains(said, "_bytes") {
			t.Error("counters are kept")
		}
	}
	for _, wrong := range []string{"listen_port=70000", "public_key=0102", "public_key=" + strings.Repeat("00", 32) + "\nendpoint=here", "private_key=x"} {
		if _, err := parse(wrong); err == nil {
			t.Errorf("%q is accepted", wrong)
		}
	}
}
