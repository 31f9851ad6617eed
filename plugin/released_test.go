package plugin

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/released"
)

// TestReleasedCalls guards the names and messages of all calls that a running plugin serves, because hosts of other
// releases make these calls.
func TestReleasedCalls(t *testing.T) {
	t.Parallel()

	h := newHosts(t, 1, "secret")[0]
	h.start()
	h.awaitUp()

	n, err := h.gate.Current()
	if err != nil {
		t.Fatal(err)
	}

	var entries []string
	for method, signature := range n.transport.Methods() {
		entries = append(entries, method)
		entries = append(entries, released.Fields(method+" request", signature.Request)...)

		if signature.Response != nil {
			entries = append(entries, released.Fields(method+" response", signature.Response)...)
		}
	}

	released.Check(t, "testdata/calls.released", entries, *updateFiles)
}

// TestReleasedSettings guards the names that docker plugin set accepts.
func TestReleasedSettings(t *testing.T) {
	manifest := readManifest(t)

	var names []string
	for _, variable := range manifest.Env {
		names = append(names, variable.Name)
	}
	for _, mount := range manifest.Mounts {
		for _, field := range mount.Settable {
			names = append(names, mount.Name+"."+field)
		}
	}

	released.Check(t, "testdata/settings.released", names, *updateFiles)
}
