package driver

import (
	"maps"
	"testing"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/policy"
)

func TestConfiguredLists(t *testing.T) {
	got := configuredLists([]container.EndpointOptions{
		{Container: "db", NetworkName: "back", Options: map[string]string{"allow_from": "Web:5432, backup"}},
		{Container: "db", NetworkName: "front", Options: map[string]string{"com.docker.network.endpoint.ifname": "lan"}},
		{Container: "invalid", NetworkName: "back", Options: map[string]string{"allow_from": "5432", "allow_to": ""}},
	})

	want := map[string]policy.Lists{
		"db back":      {From: "web:5432 backup"},
		"invalid back": {From: policy.None, To: policy.None},
	}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
