package driver

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A host that was absent during a forced update has not checked the new default lists. If no container could start with
// them, the host keeps its previous lists and reports that, because each restart would otherwise take a container down.

// firstPolicyEngine is the first version of Docker Engine that creates the sandbox of a container before Join.
const firstPolicyEngine = 28

// unsupportedListsError says that this host has not adopted the default lists of a shared network.
type unsupportedListsError struct {
	cause    error
	settings string // arguments of isthmus networks update that give all hosts this host's lists
}

func (e unsupportedListsError) Error() string {
	return "the new default allow lists are not in force, because " + e.cause.Error() + "; see `isthmus status` there"
}

func (e unsupportedListsError) Unwrap() error { return e.cause }

func (e unsupportedListsError) problem(network string) problem.Problem {
	return problem.New(problem.PolicyUnsupported, problem.Facts{Network: network, Seen: e.cause.Error(), Settings: e.settings})
}

// checkNewLists returns an unsupportedListsError if containers could not start with the default lists of next.
func (u *Updates) checkNewLists(ctx context.Context, local, next intent.Network) error {
	if next.Options.Allow == local.Options.Allow || next.Options.Allow.IsZero() {
		return nil
	}

	cause := u.checks.checkDefaultProtections(next)
	if cause == nil && local.Options.Allow.IsZero() { // Otherwise, the containers already depend on the version.
		cause = u.checkPolicyEngine(ctx)
	}
	if cause == nil {
		return nil
	}

	var settings []string
	for _, option := range []string{"allow_from", "allow_to"} {
		if own := local.Updatable()[option]; own != next.Updatable()[option] {
			settings = append(settings, problem.Setting(option, own))
		}
	}

	return unsupportedListsError{cause, strings.Join(settings, " ")}
}

var errEngineUnknown = errors.New("isthmus cannot ask Docker whether it supports allow lists")

func (u *Updates) checkPolicyEngine(ctx context.Context) error {
	switch isOld, err := u.containers.IsBefore(ctx, firstPolicyEngine); {
	case err != nil:
		return fmt.Errorf("%w (%w)", errEngineUnknown, err)
	case isOld:
		return fmt.Errorf("allow lists require Docker Engine %d or later", firstPolicyEngine)
	}

	return nil
}
