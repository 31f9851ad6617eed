package api

import (
	"net/http"
	"reflect"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/labels"
)

const (
	snapshotTimeout = 10 * time.Second // since the last use
	maxSnapshots    = 8                // per sandbox
)

// snapshot is the source of a client's latest list. Traefik builds its configuration from the inspections that follow a list,
// so they must all come from one view. A snapshot describes each container only once, so that no client stays outdated.
type snapshot struct {
	view        *labels.View
	isInspected map[string]bool
	used        time.Time
}

// viewFor returns the view that answers a request. The User-Agent separates the clients in a sandbox.
func (h *handler) viewFor(r *http.Request, path string, current *labels.View) *labels.View {
	h.mu.Lock()
	defer h.mu.Unlock()

	if path == "/containers/json" && current.Prefixes().SelectsTraefik() {
		if len(h.snapshots) >= maxSnapshots {
			clear(h.snapshots)
		}

		h.snapshots[r.UserAgent()] = &snapshot{current, map[string]bool{}, time.Now()}

		return current
	}

	s := h.snapshots[r.UserAgent()]
	id := strings.TrimSuffix(strings.TrimPrefix(path, "/containers/"), "/json")

	if s == nil || !s.describes(id) || !reflect.DeepEqual(s.view.Grants, current.Grants) {
		return current
	}

	s.isInspected[id] = true
	s.used = time.Now()

	return s.view
}

func (s *snapshot) describes(id string) bool {
	return s.view.Containers[id].IsListed && !s.isInspected[id] && time.Since(s.used) < snapshotTimeout
}
