//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// told has what isthmus status says on some hosts: something for each of the expressions.
type told map[*lab.Host][]string

func everywhere(hosts []*lab.Host, says ...string) told {
	out := told{}
	for _, h := range hosts {
		out[h] = says
	}
	return out
}

// What status says of another host. Gossip may believe in one that is gone for longer than it takes to miss its answers.
func outOfReach(h *lab.Host) string { return h.Name + ` \(.* alive, but do(es)? not answer` }
func absent(h *lab.Host) string {
	return h.Name + ` \(.* do(es)? not answer since|` + outOfReach(h) + "|" + saysAlone
}
func hasMTU(h *lab.Host, mtu int) string {
	return fmt.Sprintf(`(?m)^ *%s .* %d `, h.Name, mtu) // in the table of members
}
func alive(h *lab.Host) string { return fmt.Sprintf(`(?m)^ *%s +\S+ +alive `, h.Name) }

// What status says of the host itself, and of networks.
const (
	saysAlone   = "no other host answers"
	saysRemoved = "was removed from the cluster"
	saysCopied  = "was copied from there"
	saysOldDisk = "the disk was set back"
	saysNarrow  = "create it with -o mtu=|makes do with mtu="
)

// shown waits until status tells of a fault, ends that, and waits until status does not tell of it
// any more.
func (k *soaker) shown(ctx context.Context, says told, end func() error) error {
	return errors.Join(k.tells(ctx, says, true), end(), k.tells(ctx, says, false))
}

// tells waits until status says all of it, or nothing, which may take 30 s.
func (k *soaker) tells(ctx context.Context, says told, want bool) error {
	begun, missed := time.Now(), ""
	err := retry(30*time.Second, time.Second, func() error {
		err := says.wrong(want)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			missed, _, _ = strings.Cut(err.Error(), "\n")
		}
		return err
	})
	took := time.Since(begun).Round(time.Second)
	k.told = append(k.told, took)
	if took > 10*time.Second {
		k.t.Logf("status was right after %s; last missed: %s", took, missed)
	}
	return err
}

// wrong is the first of all that status does not say, or says where it should not.
func (says told) wrong(want bool) error {
	for h, all := range says {
		out, err := isthmus(undisturbed, h, "status")
		if err != nil {
			return err
		}
		for _, say := range all {
			if regexp.MustCompile(say).MatchString(out) != want {
				return fmt.Errorf("status of %s says %q: %t, want %t\n%s", h.Name, say, !want, want, out)
			}
		}
	}
	return nil
}

// split cuts some hosts off from the others, and waits until each side misses the other one.
func (k *soaker) split(ctx context.Context, few []*lab.Host) error {
	says, err := k.cutOff(few)
	if err != nil {
		return err
	}
	return k.shown(ctx, says, k.site.Heal)
}

// cutOff returns what each side says then.
func (k *soaker) cutOff(few []*lab.Host) (told, error) {
	says := told{}
	for _, a := range few {
		for _, b := range k.site.Hosts() {
			if slices.Contains(few, b) {
				continue
			}
			if err := k.site.Cut(a.Index, b.Index); err != nil {
				return nil, err
			}
			says[a], says[b] = append(says[a], absent(b)), append(says[b], absent(a))
		}
	}
	if len(few) == 1 {
		says[few[0]] = []string{saysAlone}
	}
	return says, nil
}
