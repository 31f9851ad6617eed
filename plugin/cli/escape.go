package cli

import (
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"
	"unicode"
)

// An escaper keeps names that users or other hosts have chosen from controlling the terminal. It also applies to pipes,
// which often end at a terminal. Each write must contain whole characters.
type escaper struct {
	to          io.Writer
	keepsColors bool // the sequences of colorize pass
}

// These patterns match the control characters that the commands themselves print.
var (
	layout          = regexp.MustCompile(`[\n\t]`)
	layoutAndColors = regexp.MustCompile(fmt.Sprintf(`%s|\x1b\[(0|%d|%d|%d)m`, layout, red, green, yellow))
)

func (e escaper) Write(p []byte) (int, error) {
	allowed := layout
	if e.keepsColors {
		allowed = layoutAndColors
	}

	var out strings.Builder
	start := 0

	for _, match := range allowed.FindAllIndex(p, -1) {
		out.WriteString(escape(string(p[start:match[0]])))
		out.Write(p[match[0]:match[1]])
		start = match[1]
	}
	out.WriteString(escape(string(p[start:])))

	if _, err := io.WriteString(e.to, out.String()); err != nil {
		return 0, err
	}

	return len(p), nil
}

// escape replaces control and formatting characters with escape sequences such as \x1b, and invalid UTF-8 with U+FFFD.
func escape(text string) string {
	var out strings.Builder

	for _, r := range text {
		if unicode.IsGraphic(r) {
			out.WriteRune(r)
		} else {
			out.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		}
	}

	return out.String()
}
