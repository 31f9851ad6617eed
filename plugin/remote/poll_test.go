package remote

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

type signedReply struct{ from cluster.HostID }

func (r signedReply) Sender() cluster.HostID { return r.from }

var errUnreachable = errors.New("unreachable")

// examplePoll reaches hosts that behave as their IDs say.
var examplePoll = Poll[signedReply]{
	Self:  "self",
	Local: func(context.Context) signedReply { return signedReply{"self"} },
	Call: func(ctx context.Context, host cluster.HostID, _ string, _, reply any) error {
		switch host {
		case "alive":
			*reply.(*signedReply) = signedReply{host}
		case "replaced":
			*reply.(*signedReply) = signedReply{"successor"}
		case "stalled":
			<-ctx.Done()
			return ctx.Err()
		default:
			return errUnreachable
		}

		return nil
	},
}

func TestPollResults(t *testing.T) {
	hosts := []cluster.HostID{"self", "alive", "replaced", "dead"}
	want := []error{nil, nil, ErrOtherHost, errUnreachable}

	got := slices.Repeat([]error{errors.New("not asked")}, len(hosts))
	err := examplePoll.Ask(t.Context(), hosts, func(i int, _ signedReply, err error) error {
		got[i] = err
		return nil
	})

	if err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v and the error %v, want %v", got, err, want)
	}
}

func TestPollEndsAtFirstError(t *testing.T) {
	got := make([]error, 2)
	err := examplePoll.Ask(t.Context(), []cluster.HostID{"stalled", "dead"}, func(i int, _ signedReply, err error) error {
		got[i] = err
		return err
	})

	if !errors.Is(err, errUnreachable) || !errors.Is(got[0], context.Canceled) {
		t.Errorf("got %v and the error %v, want a canceled call and the error of the dead host", got, err)
	}
}
