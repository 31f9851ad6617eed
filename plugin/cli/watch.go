package cli

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// reconnectDelay is how long watch waits before it reconnects to the plugin.
const reconnectDelay = time.Second

func watchCommand(c *console) *cobra.Command {
	since := ""
	cmd := &cobra.Command{
		Use: "watch", Short: "Follow the events on this host", Example: "isthmus watch --since 1h",
		Long: "Show the most recent events on this host, then follow new events until you press Ctrl-C.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			from := url.Values{"newest": {"10"}}
			if since != "" {
				at, err := parseSince(since, time.Now())
				if err != nil {
					return newUsageError(cmd, err)
				}
				from = url.Values{"since": {at.Format(time.RFC3339Nano)}}
			}
			return c.watch(cmd.Context(), from, cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	cmd.Flags().StringVar(&since, "since", "", "Show events since `TIME`: a duration such as 1h, 15:04, or \"2006-01-02 15:04\".")
	return cmd
}

// parseSince parses the value of --since, which is either a time in the local time zone or a duration before now.
func parseSince(text string, now time.Time) (time.Time, error) {
	if d, err := time.ParseDuration(text); err == nil {
		return now.Add(-d.Abs()), nil
	}
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04:05", time.DateTime, "2006-01-02 15:04", time.DateOnly} {
		if at, err := time.ParseInLocation(layout, text, now.Location()); err == nil {
			return at, nil
		}
	}
	for _, layout := range []string{time.TimeOnly, "15:04"} { // a time within the last 24 hours
		if at, err := time.Parse(layout, text); err == nil {
			at = time.Date(now.Year(), now.Month(), now.Day(), at.Hour(), at.Minute(), at.Second(), 0, now.Location())
			if at.After(now) {
				at = at.AddDate(0, 0, -1)
			}
			return at, nil
		}
	}
	return now, fmt.Errorf("invalid time --since=%q; use a value such as 1h, 15:04 or 2006-01-02", text)
}

// watch prints events until ctx is canceled, and then returns nil. If the plugin stops after it has responded once,
// watch waits for it to return.
func (c *console) watch(ctx context.Context, from url.Values, out, notes io.Writer) error {
	answered, waiting := false, false
	from.Set("follow", "true")
	for {
		plugin, err := Connect(ctx, c.socket)
		if err == nil {
			err = plugin.events(ctx, from, func(line []byte) error {
				var e report.Event
				if err := json.Unmarshal(line, &e); err != nil {
					return nil // The line was truncated when the plugin stopped.
				}
				from.Del("newest")
				from.Set("since", e.Time.Format(time.RFC3339Nano))
				if c.json {
					_, err := out.Write(line)
					return err
				}
				return renderEvent(screenOf(out), e)
			})
			answered = answered || err == nil
			waiting = waiting && err != nil
		}
		switch {
		case ctx.Err() != nil:
			return nil
		case !answered || errors.As(err, new(permanentError)):
			return err
		case err != nil && !waiting:
			waiting = true
			fmt.Fprintln(notes, "The plugin is not responding. Waiting for it to return.")
		}
		if !notify.Wait(ctx, nil, reconnectDelay) {
			return nil
		}
	}
}

// permanentError is an error that a retry would not resolve.
type permanentError struct{ error }

// events calls each for every line of the event stream, until the stream ends. It returns an error if the stream cannot
// be opened or if each fails.
func (c *Client) events(ctx context.Context, from url.Values, each func([]byte) error) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://isthmus"+report.Path+"events?"+from.Encode(), nil)
	if err != nil {
		return err
	}
	defer c.http.CloseIdleConnections()
	resp, err := c.http.Do(req)
	if err != nil {
		return fmt.Errorf("query the plugin: %w", err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		b, _ := io.ReadAll(io.LimitReader(resp.Body, 1<<16))
		return permanentError{responseError(resp.Status, b)}
	}
	for lines := bufio.NewReader(resp.Body); ; {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			return nil
		}
		if err := each(line); err != nil {
			return permanentError{fmt.Errorf("print an event: %w", err)}
		}
	}
}

// eventColors maps event levels to colors.
var eventColors = map[string]color{"warning": yellow, "fault": red}

// renderEvent prints an event. On a terminal, warnings and faults are colored.
func renderEvent(w io.Writer, e report.Event) error {
	var b bytes.Buffer
	paragraph(screen{&b, columns(w)}, e.Time.Local().Format(time.Stamp)+" ", "%s", printable(e.String()))
	text := strings.TrimSuffix(b.String(), "\n")
	if c, ok := eventColors[e.Level]; ok {
		text = colorize(w, c, text)
	}
	_, err := fmt.Fprintln(w, text)
	return err
}
