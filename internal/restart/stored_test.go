package restart

import (
	"encoding/json"
	"os"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/stored/storedtest"
)

// TestStoredRetries reads the retries that releases since 0.6.0 stored. Docker was restarting waiting1, and a user
// was starting manual1. Both failed with the same error.
func TestStoredRetries(t *testing.T) {
	for _, commit := range []string{"2c40db0", "aab5a6b", "0be2223"} {
		t.Run(commit, func(t *testing.T) { checkStoredRetries(t, "../../e2e/testdata/"+commit+"/host1") })
	}
}

// checkStoredRetries takes the path of a host's archive without the extension.
func checkStoredRetries(t *testing.T, host string) {
	stored, err := load(storedtest.Open(t, host+".tar.gz"))
	if err != nil {
		t.Fatal(err)
	}

	text, err := os.ReadFile(host + ".json")
	if err != nil {
		t.Fatal(err)
	}

	var inspected struct {
		Containers map[string]struct {
			ID    string
			State struct {
				Error                 string
				StartedAt, FinishedAt time.Time
			}
		}
	}
	if err := json.Unmarshal(text, &inspected); err != nil {
		t.Fatal(err)
	}

	for name, want := range map[string]bool{"waiting1": true, "manual1": false} {
		c := inspected.Containers[name]
		failed := engine.FailedContainer{
			ID: c.ID, Name: name, Error: c.State.Error, Started: c.State.StartedAt, Finished: c.State.FinishedAt, Networks: []string{"unplugged"},
		}

		next := stored.update([]engine.FailedContainer{failed})
		if stored.allows(failed) != want || next.allows(failed) != want {
			t.Errorf("the retries are %v and then %v; want a start of %s: %t", stored, next, name, want)
		}
	}
}
