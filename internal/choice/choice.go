// Package choice parses enumerated values in settings and options.
package choice

import "strings"

// boolAliases maps the boolean spellings that Docker and Compose accept to "off" and "on".
var boolAliases = map[string]string{
	"false": "off", "no": "off", "0": "off",
	"true": "on", "yes": "on", "1": "on",
}

// Of returns the element of words that text matches, ignoring case and surrounding whitespace. Boolean spellings such
// as "true" and "no" match "on" and "off".
func Of(text string, words ...string) (string, bool) {
	text = strings.ToLower(strings.TrimSpace(text))
	for _, word := range words {
		if text == word || boolAliases[text] == word {
			return word, true
		}
	}
	return "", false
}
