package api

import (
	"encoding/json"
	"net/http"
	"reflect"
	"time"

	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// eventInterval is the minimum time between two batches of events.
const eventInterval = 200 * time.Millisecond

// event tells a client to list the containers again.
type event struct {
	action    string // start or die
	container labels.Container
}

// streamEvents reports changes until the client disconnects or loses its access.
func (h *handler) streamEvents(w http.ResponseWriter, r *http.Request) {
	f, err := parseQuery(r.URL.Query(), "event", "scope", "type")
	if err != nil {
		h.send(w, r, failure(http.StatusForbidden, err))
		return
	}

	w.Header().Set("Content-Type", "application/json")
	isWanted := f.accepts("type", "container") && f.accepts("scope", "local")

	for reported := (*labels.View)(nil); ; {
		access, changed := h.current()
		if access = access.forClient(r); access.IsDenied || access.Refusal != nil {
			return
		}

		if access.View != nil && access.View != reported {
			var events []event
			for _, e := range eventsBetween(reported, access.View) {
				if isWanted && f.accepts("event", e.action) {
					events = append(events, e)
				}
			}

			if h.writeEvents(w, r, events) != nil {
				return
			}

			reported = access.View
		}

		select {
		case <-changed:
		case <-r.Context().Done():
			return
		}
	}
}

// writeEvents sends a batch of events, and waits until the next batch is allowed.
func (h *handler) writeEvents(w http.ResponseWriter, r *http.Request, events []event) error {
	connection := http.NewResponseController(w)
	_ = connection.SetWriteDeadline(time.Now().Add(writeTimeout))

	if len(events) == 0 {
		return connection.Flush()
	}

	defer h.use()()

	now := time.Now()
	for _, e := range events {
		_ = json.NewEncoder(w).Encode(object{ // Flush returns the error.
			"Type":     "container",
			"Action":   e.action,
			"Actor":    object{"ID": e.container.ID, "Attributes": object{"name": e.container.Name}},
			"scope":    "local",
			"time":     now.Unix(),
			"timeNano": now.UnixNano(),
		})
	}

	if err := connection.Flush(); err != nil {
		return err
	}

	notify.Wait(r.Context(), nil, eventInterval)

	return nil
}

// eventsBetween returns at most one event for all new or changed containers, and one for all removed containers. before is nil
// for a new subscription, whose client may have missed a change.
func eventsBetween(before, now *labels.View) (events []event) {
	if before == nil {
		return []event{{"start", now.Containers[now.Self]}}
	}

	for id, c := range now.Containers {
		if c.IsListed && !reflect.DeepEqual(c, before.Containers[id]) {
			events = append(events, event{"start", c})
			break
		}
	}

	for id, c := range before.Containers {
		if c.IsListed && !now.Containers[id].IsListed {
			events = append(events, event{"die", c})
			break
		}
	}

	return events
}
