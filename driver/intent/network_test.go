package intent_test

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestStoredNetwork checks that an encrypted network is stored in a form that an older release cannot mistake for an
// unencrypted one.
func TestStoredNetwork(t *testing.T) {
	for _, encrypt := range []string{"off", intent.EncryptWireGuard} {
		n := intent.Network{ID: "n", Cluster: 1, Def: cluster.Definition{Mode: "vxlan", VNI: 7, Encrypt: encrypt}}
		stored, err := json.Marshal(n)
		if err != nil {
			t.Fatal(err)
		}
		if plain := strings.Contains(string(stored), `"definition":{"mode":"vxlan"`); plain == intent.Encrypted(n.Def) {
			t.Errorf("encrypt=%s is stored as %s", encrypt, stored)
		}
		var got intent.Network
		if err := json.Unmarshal(stored, &got); err != nil || !reflect.DeepEqual(got, n) {
			t.Errorf("got %+v, %v", got, err)
		}
	}
}
