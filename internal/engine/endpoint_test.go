package engine

import (
	"encoding/json"
	"slices"
	"testing"
)

// TestRenamedContainer uses what Docker Engine 29 reports after a rename and a restart with live-restore.
func TestRenamedContainer(t *testing.T) {
	const text = `{"Id": "0123456789abcdef", "Name": "/new", "Config": {"Hostname": "own"}, "NetworkSettings": {"Networks": {
		"app": {"EndpointID": "e1", "Aliases": ["web"], "DNSNames": ["old", "web", "0123456789ab", "own"]}}}}`

	var in inspection
	if err := json.Unmarshal([]byte(text), &in); err != nil {
		t.Fatal(err)
	}

	want := []string{"new", "web", "0123456789ab", "own"}
	if got := in.endpoints(nil, nil)[0].Names; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
