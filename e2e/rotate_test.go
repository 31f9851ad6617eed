//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestRotateDuringPartition checks that encrypted traffic resumes within seconds after the return of a host that missed
// a key rotation.
func TestRotateDuringPartition(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3})
	s.createNetwork(t, "overlay", strings.Fields("--subnet 10.48.0.0/24 -o encrypt=wireguard"))
	boxes := s.oneOnEach(t, "overlay")
	reachesHost3 := func() error {
		for _, from := range boxes[:2] {
			if _, err := from.exec(t.Context(), "ping", "-c", "1", "-W", "1", boxes[2].ip4); err != nil {
				return err
			}
		}
		return nil
	}
	key := func(host int) string { return lab.Must(t)(isthmus(t.Context(), s.Host(host), "invite", "--key")) }
	eventually(t, 30*time.Second, reachesHost3)

	before := key(3)
	if err := s.Isolate(3); err != nil {
		t.Fatal(err)
	}
	eventually(t, time.Minute, func() error {
		members, err := membersOf(t.Context(), s.Host(1))
		if err == nil && !slices.ContainsFunc(members, func(m member) bool { return m.State == "failed" }) {
			err = fmt.Errorf("host3 has not failed yet: %+v", members)
		}
		return err
	})
	lab.Must(t)(isthmus(t.Context(), s.Host(1), "key", "rotate"))
	s.awaitMembers(t, 2, s.Host(1), s.Host(2))
	if err := s.Heal(); err != nil {
		t.Fatal(err)
	}
	fetched := eventually(t, 15*time.Second, func() error {
		if now, err := isthmus(t.Context(), s.Host(3), "invite", "--key"); err != nil || now == before {
			return fmt.Errorf("host3 does not have the new key: %v", err)
		}
		return nil
	})
	resumed := fetched + eventually(t, 20*time.Second, reachesHost3)
	t.Logf("after the partition healed, host3 had the key in %.1f s and traffic resumed in %.1f s", fetched.Seconds(), resumed.Seconds())
	if key(3) != key(1) {
		t.Error("host1 and host3 have different keys")
	}
	s.awaitMembers(t, 3)
}
