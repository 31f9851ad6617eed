package netfilter

import (
	"bytes"
	"slices"

	"golang.org/x/sys/unix"
)

// FindLinkRule returns the name of a chain with a rule that contains exactly the name of an interface, or "" if there is none.
// It ignores Docker's chains. If Docker has a bridge with that name, it also ignores the other places in which Docker writes rules.
func FindLinkRule(chains []Chain, link string, isBridge bool) string {
	visited := map[string]bool{}

	var visit func(t table, chain string) string
	visit = func(t table, chain string) string {
		name := t.String() + " " + chain
		if visited[name] || isDockerChain(chain) {
			return ""
		}

		visited[name] = true
		isShared := t.String() == Firewalld || slices.Contains([]string{"PREROUTING", "FORWARD", "POSTROUTING"}, chain)
		mayBeDockers := isBridge && isShared

		for _, r := range t.rules(chain) {
			links, jumps := r.references()
			if !mayBeDockers && slices.Contains(links, link) {
				return name
			}

			for _, next := range jumps {
				if found := visit(t, next); found != "" {
					return found
				}
			}
		}

		return ""
	}

	for _, c := range slices.DeleteFunc(slices.Clone(chains), Chain.isDockers) {
		if found := visit(c.table, c.name); found != "" {
			return found
		}
	}

	return ""
}

func (r *LegacyRule) references() (links, chains []string) {
	const names = 16 // offset in struct ipt_ip
	if len(r.IP) >= names+2*unix.IFNAMSIZ {
		links = []string{unix.ByteSliceToString(r.IP[names:][:unix.IFNAMSIZ]), unix.ByteSliceToString(r.IP[names+unix.IFNAMSIZ:][:unix.IFNAMSIZ])}
	}

	if r.Jump != "" {
		chains = []string{r.Jump}
	}

	return links, chains
}

func (r nftRule) references() (links, chains []string) {
	linkKeys := []uint32{unix.NFT_META_IIFNAME, unix.NFT_META_OIFNAME, unix.NFT_META_BRI_IIFNAME, unix.NFT_META_BRI_OIFNAME}
	isLinkLoaded := false

	for _, e := range r.expressions {
		var elements []element

		switch e.name {
		case "cmp":
			elements = []element{{key: e.data(unix.NFTA_CMP_DATA)}}
		case "lookup":
			elements = r.table.set(e.text(unix.NFTA_LOOKUP_SET)).elements
		case "immediate":
			elements = []element{{outcome: e.verdict(unix.NFTA_IMMEDIATE_DATA)}}
		}

		for _, element := range elements {
			// A pattern has no terminating NUL byte.
			if name, _, isExact := bytes.Cut(element.key, []byte{0}); isLinkLoaded && isExact && !element.end {
				links = append(links, string(name))
			}

			if element.outcome.chain != "" {
				chains = append(chains, element.outcome.chain)
			}
		}

		isLinkLoaded = e.name == "meta" && slices.Contains(linkKeys, e.number(unix.NFTA_META_KEY))
	}

	return links, chains
}
