package cli

import (
	"fmt"
	"io"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"unicode"
	"unicode/utf8"

	"golang.org/x/sys/unix"
)

// screen is a terminal of known width, for which output is wrapped. Other output is not wrapped, so that scripts can
// match whole lines.
type screen struct {
	io.Writer
	columns int
}

// screenOf returns the writer for text that people read. It escapes control characters, and is a screen if w is a
// terminal that reports its width.
func screenOf(w io.Writer) io.Writer {
	if f, ok := w.(*os.File); ok {
		if size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil && size.Col > 0 {
			return screen{escaper{to: w, keepsColors: true}, int(size.Col)}
		}
	}
	return escaper{to: w}
}

// color is an ANSI foreground color code.
type color int

const (
	red    color = 31
	green  color = 32
	yellow color = 33
)

// colorize returns text in color c if w is a terminal, unless the user has disabled colors (https://no-color.org).
func colorize(w io.Writer, c color, text string) string {
	if columns(w) == 0 || os.Getenv("NO_COLOR") != "" || os.Getenv("TERM") == "dumb" {
		return text
	}
	return fmt.Sprintf("\x1b[%dm%s\x1b[0m", c, text)
}

// columns returns the width of w, or 0 if w is not a screen.
func columns(w io.Writer) int {
	s, _ := w.(screen)
	return s.columns
}

// unbreakable matches text that must stay on one line: a command in backquotes (so that it can be pasted), a short
// parenthesis, an option with its value, or a word.
var unbreakable = regexp.MustCompile("[^\\s`]*`[^`]*`\\S*|\\([^()]{1,40}\\)\\S*|-o \\S+|\\S+")

// paragraph prints a label followed by formatted text. On a screen, it wraps the text and indents the continuation
// lines by the width of the label.
func paragraph(w io.Writer, label, format string, args ...any) {
	text := escape(fmt.Sprintf(format, args...))
	if width := columns(w) - len(label); columns(w) > 0 && utf8.RuneCountInString(text) > width {
		text = strings.Join(wrapLines(unbreakable.FindAllString(text, -1), " ", width), "\n"+strings.Repeat(" ", len(label)))
	}
	fmt.Fprintln(w, label+text)
}

// wrapLines joins pieces into lines of at most width characters. A longer piece gets a line of its own.
func wrapLines(pieces []string, between string, width int) (lines []string) {
	for _, p := range pieces {
		last := len(lines) - 1
		if last >= 0 && utf8.RuneCountInString(lines[last]+between+p) <= width {
			lines[last] += between + p
		} else {
			lines = append(lines, p)
		}
	}
	return lines
}

// cellPart matches the parts of a table cell between which a line break is allowed.
var cellPart = regexp.MustCompile(`\d{4}-\d\d-\d\dT|[^,+ _]*[,+ _]?`)

const gap = 2 // spaces between the columns of a table

// wrapRows wraps the cells of a table that is wider than width. It narrows the widest column first, and breaks cells
// only between matches of cellPart.
func wrapRows(rows [][]string, width int) (out [][]string) {
	parts := func(cell string) []string {
		return slices.DeleteFunc(cellPart.FindAllString(cell, -1), func(p string) bool { return p == "" })
	}
	widths, minWidths, total := make([]int, len(rows[0])), make([]int, len(rows[0])), -gap
	for i := range widths {
		for _, r := range rows {
			widths[i] = max(widths[i], utf8.RuneCountInString(r[i]))
			for _, p := range parts(r[i]) {
				minWidths[i] = max(minWidths[i], utf8.RuneCountInString(strings.TrimRight(p, " ")))
			}
		}
		total += widths[i] + gap
	}
	for ; total > width; total-- {
		widest := -1
		for i := range widths {
			if widths[i] > minWidths[i] && (widest < 0 || widths[i] > widths[widest]) {
				widest = i
			}
		}
		if widest < 0 {
			break
		}
		widths[widest]--
	}
	for _, r := range rows {
		cells, height := make([][]string, len(r)), 1
		for i := range r {
			cells[i] = wrapLines(parts(r[i]), "", widths[i])
			height = max(height, len(cells[i]))
		}
		for n := range height {
			line := make([]string, len(r))
			for i := range r {
				if n < len(cells[i]) {
					line[i] = strings.TrimRight(cells[i][n], " ")
				}
			}
			out = append(out, line)
		}
	}
	return out
}

// tableWraps reports whether w is a screen that is too narrow to print each row of a table on one line.
func tableWraps(w io.Writer, head string, rows [][]string) bool {
	if columns(w) == 0 {
		return false
	}

	rows = append([][]string{strings.Fields(head)}, rows...)
	return len(wrapRows(rows, columns(w))) > len(rows)
}

// table prints rows under the space-separated column headings in head. If there are no rows, it prints none instead.
func table(w io.Writer, none string, head string, rows [][]string) {
	if len(rows) == 0 {
		fmt.Fprintln(w, none)
		return
	}
	for _, r := range rows {
		for i, cell := range r {
			if r[i] = printable(cell); cell == "" {
				r[i] = "-"
			}
		}
	}
	rows = append([][]string{strings.Fields(head)}, rows...)
	if width := columns(w); width > 0 {
		rows = wrapRows(rows, width)
	}
	var aligned strings.Builder
	t := tabwriter.NewWriter(&aligned, 0, 0, gap, ' ', 0)
	for _, r := range rows {
		fmt.Fprintln(t, strings.Join(r, "\t"))
	}
	t.Flush()
	for line := range strings.Lines(aligned.String()) {
		fmt.Fprintln(w, strings.TrimRight(line, " \n"))
	}
}

// printable quotes text if it contains non-printable characters, such as terminal escape sequences. Much of the printed
// text comes from users or from other hosts.
func printable(text string) string {
	if strings.ContainsFunc(text, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return strconv.Quote(text)
	}
	return text
}

// numberText formats n, or returns "" for 0, which means unknown.
func numberText(n int) string {
	if n == 0 {
		return ""
	}
	return fmt.Sprint(n)
}

func addrsText(addrs []netip.Addr) string {
	var out []string
	for _, a := range addrs {
		out = append(out, a.String())
	}
	return strings.Join(out, " and ")
}
