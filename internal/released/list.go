// Package released lets tests guard the names and formats on which users and hosts of other releases depend.
//
// A golden file does not guard them, because -update accepts a renamed entry. This package never removes an entry from a list.
package released

import (
	"errors"
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"
)

// Check compares the current entries with the lines of a file. A line without a current entry always fails the test. A
// new entry fails the test unless update is set, which adds the entry to the file.
func Check(t testing.TB, file string, current []string, update bool) {
	t.Helper()

	text, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		t.Fatal(err)
	}
	listed := strings.FieldsFunc(string(text), func(r rune) bool { return r == '\n' || r == '\r' })

	lost := without(listed, current)
	added := without(current, listed)

	switch {
	case len(lost) > 0:
		t.Errorf("these entries of %s were changed or removed, which breaks compatibility; restore them:%s\nnew entries:%s", file, excerpt(lost), excerpt(added))
	case len(added) == 0:
	case !update:
		t.Errorf("%s lacks these entries; run the test with -update to add them:%s", file, excerpt(added))
	default:
		lines := slices.Compact(slices.Sorted(slices.Values(current)))
		if err := os.WriteFile(file, []byte(strings.Join(lines, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
}

func without(entries, excluded []string) []string {
	return slices.DeleteFunc(slices.Clone(entries), func(entry string) bool { return slices.Contains(excluded, entry) })
}

func excerpt(entries []string) string {
	const limit = 10

	if len(entries) > limit {
		entries = append(entries[:limit:limit], "...")
	}
	return "\n\t" + strings.Join(entries, "\n\t")
}
