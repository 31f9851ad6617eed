package kernel

import (
	"encoding"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
)

// A record is the text by which our nftables table remembers an object that no set contains. A restarted plugin keeps such
// objects until it has current information. Other releases read the records after an upgrade or a rollback, so the format of a
// record must not change.

// guardRecord adds the values to a Guard that records contain in another form.
type guardRecord struct {
	Guard
	addr netip.Addr // of Tunnel
	bits int        // of Subnet
}

// fields returns pointers to the parts of the record, or nil if the guard is a set element or is in a chain of iptables.
func (r *guardRecord) fields() []any {
	switch r.Rule {
	case NoTrack, DropUnknownVTEPs, OnlyEncrypted, NoContainers:
		if r.Rule == NoTrack && r.Kind != "" {
			return []any{&r.Rule, &r.Kind, &r.addr}
		}
		return []any{&r.Rule, &r.Tunnel}
	case OnlyInOverlay, OnlyPublished, ResetUnused:
		return []any{&r.Rule, &r.Subnet}
	case DropTransit4, DropTransit6, KnownBridge:
		return []any{&r.Rule, &r.Dev}
	case ClampGwbridge:
		return []any{&r.Rule, &r.MTU}
	case ClampExternal:
		return []any{&r.Rule, &r.MTU, &r.Dev}
	case OnlyOnLink:
		return []any{&r.Rule, &r.Tunnel, &r.Port, &r.bits, &r.Out}
	case AllowOffLink:
		return []any{&r.Rule, &r.Subnet, &r.Out}
	case DropProxied:
		return []any{&r.Rule, &r.Ports.Proto, &r.Ports.Addr, &r.Ports.First, &r.Ports.Last}
	case ResetProxied:
		return []any{&r.Rule}
	}

	return nil
}

// Record returns the record of g, or "" if it has none.
func (g Guard) Record() string {
	var words []string
	for _, field := range (&guardRecord{g, g.Tunnel.Addr(), g.Subnet.Bits()}).fields() {
		words = append(words, fmt.Sprint(reflect.ValueOf(field).Elem()))
	}

	return strings.Join(words, " ")
}

// ParseRecord returns the Guard, Pool or Passage that a record describes.
//
// The parsers ignore errors. Instead, they check that their result has the same record.
func ParseRecord(text string) (Object, bool) {
	switch words := strings.Split(text, " "); words[0] {
	case "pool":
		words = slices.DeleteFunc(words, func(w string) bool { return w == "return" }) // a flag of version 0.9.0
		p := parsePool(words)

		return p, p.Prefix.IsValid() && p.String() == strings.Join(words, " ")
	case "passage":
		p := Passage{Untracked: slices.Contains(words, "untracked")}
		scan(words[1:], &p.A, &p.B)

		return p, p.String() == text
	default:
		g, isComplete := parseGuard(words)

		return g, isComplete && g.Record() == text
	}
}

func parsePool(words []string) (p Pool) {
	flags := map[string]*bool{"nat": &p.NAT, "nat-hosts": &p.NATToHosts, "internal": &p.Internal, "sealed": &p.Encrypted}
	values := map[string]any{"pool": &p.Prefix, "network": &p.Network, "bridge": &p.Bridge, "as": &p.Source}

	for i, word := range words {
		if flag := flags[word]; flag != nil {
			*flag = true
		} else if value := values[word]; value != nil {
			scan(words[i+1:], value)
		}
	}

	return p
}

func parseGuard(words []string) (_ Guard, isComplete bool) {
	r := &guardRecord{Rule: GuardRule(words[0])}
	for _, kind := range []Kind{IPIP, GRE} {
		if r.Rule == NoTrack && slices.Contains(words, string(kind)) {
			r.Kind = kind
		}
	}

	scan(words, r.fields()...)

	if r.addr.IsValid() {
		r.Tunnel = netip.AddrPortFrom(r.addr, 0)
	}
	if r.Rule == OnlyOnLink {
		r.Subnet, _ = r.Tunnel.Addr().Prefix(max(r.bits, 0))
	}

	return r.Guard, len(words) == len(r.fields())
}

// scan parses one word into each field. It skips the words that are invalid or missing.
func scan(words []string, fields ...any) {
	for i, field := range fields[:min(len(fields), len(words))] {
		switch field := field.(type) {
		case *string:
			*field = words[i]
		case encoding.TextUnmarshaler:
			_ = field.UnmarshalText([]byte(words[i]))
		default:
			_, _ = fmt.Sscan(words[i], field)
		}
	}
}
