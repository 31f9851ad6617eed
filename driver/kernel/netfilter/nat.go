package netfilter

import (
	"slices"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// MayTranslate reports whether the first packet of a flow can reach a source NAT rule in the given NAT chains. Every
// rule with an action that this package does not model counts as such a rule, so only a result of false is certain.
func MayTranslate(chains []Chain, f kernel.Flows) bool {
	postrouting := slices.DeleteFunc(slices.Clone(chains), func(c Chain) bool { return c.hook != unix.NF_INET_POST_ROUTING })
	return search(postrouting, packet{Flows: f, first: true}) != ""
}
