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

// restartingList matches the list of containers in the result of Suffix.
var restartingList = regexp.MustCompile(` \[restarting: ([0-9a-z ]+)\]`)

// These words replace the IDs in that list.
const (
	allContainers     = "all"
	unknownContainers = "unknown" // The container is reported instead of retried.
)

// listTimeout limits the time by which the request for that list delays the response to Docker.
const listTimeout = 3 * time.Second

// Suffix returns the text to append to the error of a start that is in progress. A request from Docker does not always
// identify its container, so the text lists all containers that Docker itself is starting at this moment.
func Suffix(ctx context.Context, e Engine, temporary bool) (text string) {
	if ids := restarting(ctx, e); len(ids) > 0 {
		text = " [restarting: " + strings.Join(ids, " ") + "]"
	}
	if temporary {
		text += Marker
	}

	return text
}

func restarting(ctx context.Context, e Engine) []string {
	if e.Booting(ctx) { // A booting engine accepts no commands from users.
		return []string{allContainers}
	}

	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()

	ids, err := e.Restarting(ctx)
	if err != nil && ctx.Err() != nil {
		return []string{unknownContainers}
	}

	return ids
}

// listedIn returns the list that Suffix has added to the error of a container.
func listedIn(c engine.FailedContainer) []string {
	match := restartingList.FindStringSubmatch(c.Error)
	if match == nil {
		return nil
	}

	return strings.Fields(match[1])
}

// wasAutomatic reports whether Docker itself attempted the last start of a container.
func wasAutomatic(c engine.FailedContainer) bool {
	return slices.ContainsFunc(listedIn(c), func(id string) bool {
		return id == allContainers || strings.HasPrefix(c.ID, id)
	})
}
