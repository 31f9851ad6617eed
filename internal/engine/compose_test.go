package engine

import (
	"errors"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/internal/container"
)

func TestFollowComposeOptions(t *testing.T) {
	bubble(t, func(f *fake) { f.set("c1", "db", "", "back") }, func(b *fixture) {
		errDone := errors.New("done")

		var got []string
		err := b.list.client.FollowComposeOptions(b.Context(), func(found []container.EndpointOptions) error {
			for _, e := range found {
				got = append(got, e.Container+" "+e.NetworkName)
			}

			switch {
			case len(got) > 1:
				return errDone
			case len(found) > 0:
				b.engine.set("c2", "web", "", "front")
				b.engine.emit([4]string{"container", "create", "removed"}, [4]string{"container", "create", "c2"})
			}

			return nil
		})

		if !errors.Is(err, errDone) || !slices.Equal(got, []string{"c1 back", "c2 front"}) {
			b.Errorf("got %q, %v", got, err)
		}
	})
}

func TestComposeOptionsBesideBrokenContainer(t *testing.T) {
	bubble(t, func(f *fake) {
		f.set("c1", "db", "", "back")
		f.set("c2", "web", "", "front")
		f.broken["c2"] = true
	}, func(b *fixture) {
		var got []container.EndpointOptions
		err := b.list.client.FollowComposeOptions(b.Context(), func(found []container.EndpointOptions) error {
			got = found
			return nil
		})

		if err == nil || len(got) != 1 {
			b.Errorf("got %v, %v", got, err)
		}
	})
}
