package choice

import "strings"

// Nearest returns the element of words that text most likely misspells, or "" if none is similar.
func Nearest(text string, words ...string) (nearest string) {
	const maxEdits, minPrefix = 2, 5

	text = strings.ToLower(strings.TrimSpace(text))
	limit := min(maxEdits, (len(text)+1)/3)

	for _, word := range words {
		if nearest == "" && len(word) >= minPrefix && strings.HasPrefix(text, word) { // such as "encryption" for "encrypt"
			nearest = word
		}
		if len(text) > len(word)+limit {
			continue
		}

		if edits := distance(text, word); edits <= limit {
			nearest = word
			limit = edits - 1
		}
	}

	return nearest
}

// Suggest returns the question " (did you mean WORD?)" for an error message, or "" if no word is similar to text.
func Suggest(text string, words ...string) string {
	if word := Nearest(text, words...); word != "" {
		return " (did you mean " + word + "?)"
	}

	return ""
}

// distance returns the number of insertions, deletions, substitutions and swaps of adjacent bytes that turn a into b.
func distance(a, b string) int {
	edits := make([][]int, len(a)+1) // edits[i][j] is the distance between a[:i] and b[:j].

	for i := range edits {
		edits[i] = make([]int, len(b)+1)

		for j := range edits[i] {
			switch {
			case i == 0 || j == 0:
				edits[i][j] = i + j
			case a[i-1] == b[j-1]:
				edits[i][j] = edits[i-1][j-1]
			default:
				edits[i][j] = 1 + min(edits[i-1][j], edits[i][j-1], edits[i-1][j-1])
			}

			if i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1] {
				edits[i][j] = min(edits[i][j], 1+edits[i-2][j-2])
			}
		}
	}

	return edits[len(a)][len(b)]
}
