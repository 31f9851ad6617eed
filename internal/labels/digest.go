package labels

import (
	"bytes"
	"crypto/sha256"
	"slices"
)

// Digest stands for the labels that a reader may not see, so that its host can tell whether a constraint depends on one of
// them. It never reaches a reader. Each label takes three bytes of the hash of its key, and only one byte of the hash of its
// value, which is too little to recover a secret.
type Digest []byte

const (
	digestKeySize   = 3
	digestEntrySize = digestKeySize + 1

	// maxDigestEntries limits what a container adds to the gossip.
	maxDigestEntries = 256
)

// overflow replaces the entries of a container with too many labels. It matches every label.
var overflow = make(Digest, digestEntrySize)

// digestOf returns the digest of the labels that are not selected.
func digestOf(all, selected map[string]string) Digest {
	var entries [][]byte
	for key, value := range all {
		if _, isSelected := selected[key]; !isSelected {
			entries = append(entries, digestEntry(key, value))
		}
	}

	if len(entries) > maxDigestEntries {
		return slices.Clone(overflow)
	}

	slices.SortFunc(entries, bytes.Compare)

	return slices.Concat(entries...)
}

func digestEntry(key, value string) []byte {
	ofKey := sha256.Sum256([]byte(key))
	ofValue := sha256.Sum256([]byte(key + "=" + value))

	return append(ofKey[:digestKeySize], ofValue[0])
}

// MayContain reports whether the digest may contain a label with the key, and whether that label may have the value.
func (d Digest) MayContain(key, value string) (hasKey, hasValue bool) {
	wanted := digestEntry(key, value)

	for entry := range slices.Chunk(d, digestEntrySize) {
		if bytes.Equal(entry, wanted) || bytes.Equal(entry, overflow) {
			return true, true
		}

		hasKey = hasKey || bytes.HasPrefix(entry, wanted[:digestKeySize])
	}

	return hasKey, false
}
