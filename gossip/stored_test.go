package gossip

import (
	"crypto/ed25519"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/plugin/stored/storedtest"
)

// TestStoredLabels reads the labels of the containers on host1, which host2 of release 0.8.0 stored because the plugin of
// host1 stopped first.
func TestStoredLabels(t *testing.T) {
	const host1 = cluster.HostID("9c58e40470dd057080f2f8f985565d23")

	book, epoch, err := loadAddressBook(storedtest.Open(t, "../e2e/testdata/aab5a6b/host2.tar.gz"))
	if err != nil {
		t.Fatal(err)
	}

	d := decoder{b: book.hosts[host1].Stream}
	stored := d.update()

	identity := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	streams := newTable(identity, epoch)

	if _, err := streams.merge(stored); err != nil || d.failed {
		t.Fatalf("the stored records of host1 are invalid: %v", err)
	}

	got := map[string]map[string]string{}
	for _, record := range streams.streams[host1].view.Records {
		if listing, isListed := labels.Decode(record); isListed {
			got[record.Name] = listing.Labels
		}
	}

	want := map[string]map[string]string{
		"all1":  nil,
		"proxy": nil,
		"site1": {"traefik.enable": "true", "traefik.http.routers.site1.rule": "Host(`www.example.com`)"},
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the stored labels differ (-want +got):\n%s", diff)
	}
}
