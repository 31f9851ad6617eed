package vip

import (
	"crypto/sha256"
	"slices"
	"strings"
)

// A digest has one entry for each service: a hash of the name, the IPv4 address, and a hash of the IPv6 address. A missing
// address is zero. This layout is part of the gossip protocol, whose entries are too small for the options themselves.
type digestEntry [3 * fieldSize]byte

const (
	fieldSize  = 4
	entrySize  = len(digestEntry{})
	maxEntries = 2 * MaxServices // A union can exceed MaxServices.
)

func entryOf(s Service) (e digestEntry) {
	name := sha256.Sum256([]byte(s.Name))
	copy(e[:fieldSize], name[:])

	for _, a := range s.Addrs {
		if a.Is4() {
			copy(e[fieldSize:], a.AsSlice())
		} else {
			sum := sha256.Sum256(a.AsSlice())
			copy(e[2*fieldSize:], sum[:])
		}
	}

	return e
}

// overlaps reports whether two entries have the name or an address in common.
func (e digestEntry) overlaps(other digestEntry) bool {
	type field [fieldSize]byte

	for at := 0; at < entrySize; at += fieldSize {
		if own := field(e[at:]); own != (field{}) && own == field(other[at:]) {
			return true
		}
	}

	return false
}

// Union returns the services of both options. Names and addresses can occur more than once in the result.
func (o Options) Union(other Options) Options {
	if o == "" {
		return other
	}

	entries := strings.Fields(string(o + " " + other))
	slices.Sort(entries)

	return Options(strings.Join(slices.Compact(entries), " "))
}

// Digest returns a binary summary of the services, which other hosts pass to Conflicts.
func (o Options) Digest() string {
	services := o.Services()

	var digest []byte
	for _, s := range services[:min(len(services), maxEntries)] {
		e := entryOf(s)
		digest = append(digest, e[:]...)
	}

	return string(digest)
}

// Conflicts returns the names of the services that have other addresses in a digest, or whose address belongs to another
// service there. A service that only one side has is no conflict.
func (o Options) Conflicts(digest string) (names []string) {
	var others []digestEntry
	for rest := []byte(digest); len(rest) >= entrySize; rest = rest[entrySize:] {
		others = append(others, digestEntry(rest))
	}

	for _, s := range o.Services() {
		own := entryOf(s)
		if !slices.Contains(others, own) && slices.ContainsFunc(others, own.overlaps) {
			names = append(names, s.Name)
		}
	}

	return names
}
