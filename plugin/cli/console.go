package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// ErrNotWell sets the exit status after a report with problems.
var ErrNotWell = errors.New("not all is well, see above")

// console is what each command gets: where to ask, and how to print.
type console struct {
	Program
	json   bool
	socket string // "": wherever the plugin listens
}

// show prints v, as JSON or as the table that render draws.
func (c *console) show(cmd *cobra.Command, v any, render func(io.Writer)) error {
	if !c.json {
		render(screenOf(cmd.OutOrStdout()))
		return nil
	}
	e := json.NewEncoder(cmd.OutOrStdout())
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// get asks the plugin for a report.
func get[T any](ctx context.Context, c *console, name string) (T, error) {
	var v T
	plugin, err := Connect(ctx, c.socket)
	if err == nil {
		err = plugin.Get(ctx, name, &v)
	}
	return v, err
}

// ask prints a report of the plugin. It fails if that is not well.
func ask[T any](cmd *cobra.Command, c *console, name string, render func(io.Writer, T), well func(T) bool) error {
	v, err := get[T](cmd.Context(), c, name)
	if err != nil {
		return err
	}
	if err := c.show(cmd, v, func(w io.Writer) { render(w, v) }); err != nil {
		return err
	}
	if !well(v) {
		return ErrNotWell
	}
	return nil
}

// change has the plugin do something, and prints what it did.
func change[Req, Resp any](cmd *cobra.Command, c *console, name string, req Req, render func(io.Writer, Resp)) error {
	plugin, err := Connect(cmd.Context(), c.socket)
	if err != nil {
		return err
	}
	var done Resp
	if err := plugin.Post(cmd.Context(), name, req, &done); err != nil {
		return err
	}
	return c.show(cmd, done, func(w io.Writer) { render(w, done) })
}

// managedSockets is where the sockets of managed plugins lie on the host, below the --exec-root of their engine.
const managedSockets = "/run/*/plugins/*/isthmus.sock"

// ErrNoPlugin says that no plugin listens on this host.
var ErrNoPlugin = errors.New("find the plugin: none is running on this host")

// packagedService is there if the package is installed.
const packagedService = "/usr/lib/systemd/system/isthmus.service"

// noPlugin says how to start it, too.
func noPlugin() error {
	if disk.Exists(packagedService) {
		return fmt.Errorf("%w; run `systemctl start isthmus`", ErrNoPlugin)
	}
	return fmt.Errorf("%w; run `docker plugin enable isthmus`, or name the --socket of isthmus serve", ErrNoPlugin)
}

// Client asks the plugin on this host.
type Client struct {
	socket string
	http   http.Client
}

// Connect finds the plugin's socket: the one that the user named, that of a
// plain install, or that of a managed plugin.
func Connect(ctx context.Context, named string) (*Client, error) {
	candidates := []string{named}
	if named == "" {
		candidates, _ = filepath.Glob(managedSockets)
		candidates = append([]string{config.PluginSocket}, candidates...)
	}
	var living []string
	for _, path := range candidates {
		if c, err := new(net.Dialer).DialContext(ctx, "unix", path); err == nil {
			c.Close()
			living = append(living, path)
		}
	}
	switch {
	case len(living) == 1:
		return &Client{socket: living[0], http: http.Client{Transport: &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", living[0])
		}}}}, nil
	case len(living) > 1:
		return nil, fmt.Errorf("find the plugin: several are running (%s); name one by --socket", living)
	case named != "":
		return nil, fmt.Errorf("%w: nobody listens on %s", ErrNoPlugin, named)
	}
	return nil, noPlugin()
}

// Get asks for a report, and decodes it into out.
func (c *Client) Get(ctx context.Context, name string, out any) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	return c.do(ctx, http.MethodGet, name, nil, out)
}

// Post asks for a change, and decodes what was done into out.
func (c *Client) Post(ctx context.Context, name string, in, out any) error {
	ctx, cancel := context.WithTimeout(ctx, 90*time.Second)
	defer cancel()
	return c.Await(ctx, name, in, out)
}

// Await is Post for a change that takes the longer the larger the cluster is.
func (c *Client) Await(ctx context.Context, name string, in, out any) error {
	body, err := json.Marshal(in)
	if err != nil {
		return err
	}
	return c.do(ctx, http.MethodPost, name, body, out)
}

func (c *Client) do(ctx context.Context, method, name string, body []byte, out any) error {
	req, err := http.NewRequestWithContext(ctx, method, "http://isthmus"+report.Path+name, bytes.NewReader(body))
	if err != nil {
		return err
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return fmt.Errorf("ask the plugin: %w", err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		return fmt.Errorf("ask the plugin: %w", err)
	}
	if resp.StatusCode != http.StatusOK {
		return refused(resp.Status, b)
	}
	if err := json.Unmarshal(b, out); err != nil {
		return fmt.Errorf("read the plugin's answer: %w; is the command as new as the plugin?", err)
	}
	return nil
}

// refused is the error of an answer.
func refused(status string, body []byte) error {
	var said struct{ Err string }
	if json.Unmarshal(body, &said) == nil && said.Err != "" {
		return errors.New(said.Err)
	}
	return fmt.Errorf("ask the plugin: it answers %s", status)
}

// screen is a terminal that a report is folded for. Where the output is something else, scripts find each line whole.
type screen struct {
	io.Writer
	columns int
}

// screenOf returns w as a screen if it is a terminal that says its width.
func screenOf(w io.Writer) io.Writer {
	if f, ok := w.(*os.File); ok {
		if size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil && size.Col > 0 {
			return screen{w, int(size.Col)}
		}
	}
	return w
}

// colour is for what stands out on a screen.
type colour int

const (
	red    colour = 31
	green  colour = 32
	yellow colour = 33
)

// inColour is a text as it stands out on a screen, unless the user wants none (https://no-color.org).
func inColour(w io.Writer, c colour, text string) string {
	if columns(w) == 0 || os.Getenv("NO_COLOR") != "" || os.Getenv("TERM") == "dumb" {
		return text
	}
	return fmt.Sprintf("\x1b[%dm%s\x1b[0m", c, text)
}

// columns is the width of a screen; 0: w is none.
func columns(w io.Writer) int {
	s, _ := w.(screen)
	return s.columns
}

// piece is what stays on one line of a text: a command in quotes or brackets, so that it works when pasted, an option with its
// value, or a word.
var piece = regexp.MustCompile("[^\\s`]*`[^`]*`\\S*|\\([^()]{1,40}\\)\\S*|-o \\S+|\\S+")

// paragraph prints what begins with a label. On a screen, the text goes on in further lines beside that.
func paragraph(w io.Writer, label, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if width := columns(w) - len(label); columns(w) > 0 && utf8.RuneCountInString(text) > width {
		text = strings.Join(fold(piece.FindAllString(text, -1), " ", width), "\n"+strings.Repeat(" ", len(label)))
	}
	fmt.Fprintln(w, label+text)
}

// fold joins pieces to lines. A piece that is longer than a line has one of its own.
func fold(pieces []string, between string, width int) (lines []string) {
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

// part is what stays on one line of a table's cell.
var part = regexp.MustCompile(`\d{4}-\d\d-\d\dT|[^,+ _]*[,+ _]?`)

const gap = 2 // between the columns of a table

// foldRows breaks the cells of a table that is wider than a screen, the widest first, as far as they have parts.
func foldRows(rows [][]string, width int) (out [][]string) {
	parts := func(cell string) []string {
		return slices.DeleteFunc(part.FindAllString(cell, -1), func(p string) bool { return p == "" })
	}
	widths, least, total := make([]int, len(rows[0])), make([]int, len(rows[0])), -gap
	for i := range widths {
		for _, r := range rows {
			widths[i] = max(widths[i], utf8.RuneCountInString(r[i]))
			for _, p := range parts(r[i]) {
				least[i] = max(least[i], utf8.RuneCountInString(strings.TrimRight(p, " ")))
			}
		}
		total += widths[i] + gap
	}
	for ; total > width; total-- {
		widest := -1
		for i := range widths {
			if widths[i] > least[i] && (widest < 0 || widths[i] > widths[widest]) {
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
			cells[i] = fold(parts(r[i]), "", widths[i])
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

// table draws rows under a head; without rows it says so.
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
		rows = foldRows(rows, width)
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

// printable quotes a text with characters that a terminal obeys. Users and other hosts choose many of these texts.
func printable(text string) string {
	if strings.ContainsFunc(text, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return strconv.Quote(text)
	}
	return text
}

// number leaves out what is not known.
func number(n int) string {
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

func anyOf[T any](s []T, f func(T) bool) bool {
	for _, v := range s {
		if f(v) {
			return true
		}
	}
	return false
}
