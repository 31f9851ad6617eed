package restart

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
)

// Marker is the suffix of temporary errors. The engine stores these errors, so future releases must continue to
// recognize it.
const Marker = " [isthmus: temporary]"

// suffix matches the result of Suffix.
var suffix = regexp.MustCompile(`(?: \[restarting: ([0-9a-z ]+)\])?` + regexp.QuoteMeta(Marker))

const (
	allContainers = "all"
	// suffixTimeout limits the time by which Suffix delays the response to Docker.
	suffixTimeout = 3 * time.Second
)

// Suffix returns the text to append to the temporary error of a start that is in progress. A request from Docker does not
// always identify its container, so the text lists all containers that Docker itself is starting at this moment.
func Suffix(ctx context.Context, e Engine) string {
	ctx, cancel := context.WithTimeout(ctx, suffixTimeout)
	defer cancel()

	ids := []string{allContainers} // A booting engine accepts no commands from users.
	if !e.Booting(ctx) {
		ids, _ = e.Restarting(ctx) // Without the list, the container is reported instead of retried.
	}
	if len(ids) == 0 {
		return Marker
	}

	return " [restarting: " + strings.Join(ids, " ") + "]" + Marker
}

// wasAutomatic reports whether Docker itself attempted the last start of a container, and the error was temporary.
func wasAutomatic(c engine.FailedContainer) bool {
	match := suffix.FindStringSubmatch(c.Error)
	if match == nil {
		return false
	}

	return slices.ContainsFunc(strings.Fields(match[1]), func(id string) bool {
		return id == allContainers || strings.HasPrefix(c.ID, id)
	})
}
