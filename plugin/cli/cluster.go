package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

func nodeCommand(c *console) *cobra.Command {
	node := &cobra.Command{Use: "node COMMAND", Short: "List hosts, or remove another host"}
	list := membersCommand(c)
	list.Use, list.Aliases, list.Short, list.Example = "ls", []string{"list"}, "The same as members", "isthmus node ls"
	var dead, force bool
	remove := &cobra.Command{
		Use: "rm HOST", Aliases: []string{"remove"}, Short: "Remove another host for good", Example: "isthmus node rm host3 --dead",
		Long: "Remove another host for good, with all that it holds. It must be reset before it can join again.\n" +
			"HOST is its name, its id, or the first eight digits of that.",
		ValidArgsFunction: fromPlugin(c, "status", otherHosts),
		RunE: func(cmd *cobra.Command, args []string) error {
			return change(cmd, c, "node/rm", report.RemoveRequest{What: args[0], Dead: dead, Force: force}, renderRemove)
		},
	}
	toggle(remove.Flags(), &dead, "dead", "It is off and will not come back: what it had may be used by others at once.")
	toggle(remove.Flags(), &force, "force", "With --dead: although it shows a sign of life.")
	node.AddCommand(list, remove)
	return node
}

func leaveCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use: "leave", Short: "Take this host out of the cluster", Example: "isthmus leave",
		Long: "Take this host out of the cluster, and give back all that it holds.",
		RunE: func(cmd *cobra.Command, _ []string) error { return change(cmd, c, "leave", struct{}{}, renderLeave) },
	}
}

func keyCommand(c *console) *cobra.Command {
	cmd := &cobra.Command{Use: "key COMMAND", Short: "Replace the cluster's key"}
	var req report.RotateRequest
	rotate := &cobra.Command{
		Use: "rotate", Short: "Replace the cluster's key, and those of encrypted networks", Example: "isthmus key rotate --keep 48h",
		Long: "Replace the cluster's key, and those of encrypted networks, on all hosts, while containers talk.\n" +
			"Hosts that are away get it when they return, by the key that they have, for as long as --keep says.",
		RunE: func(cmd *cobra.Command, _ []string) error { return change(cmd, c, "key/rotate", req, renderRotated) },
	}
	rotate.Flags().DurationVar(&req.Keep, "keep", 7*24*time.Hour, "How long the present key lets hosts return: `TIME`, such as 48h.")
	cmd.AddCommand(rotate)
	return cmd
}

func renderRotated(w io.Writer, r report.Rotated) {
	fmt.Fprintf(w, "The cluster has a new key. Hosts that are away may return with the one before until %s", r.Until.Local().Format("2006-01-02 15:04"))
	if len(r.Away) > 0 {
		fmt.Fprintf(w, ": %s", strings.Join(r.Away, ", "))
	}
	fmt.Fprintln(w, ".\nNew hosts need the new one: `isthmus invite` has it.")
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

func adoptCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use: "adopt", Short: "Keep this host on other hardware", Example: "isthmus adopt",
		Long: "Keep this host, with its networks, on other hardware, such as another hypervisor.\nA copy must be reset instead: two machines cannot be one host.",
		RunE: func(cmd *cobra.Command, _ []string) error { return change(cmd, c, "adopt", struct{}{}, renderAdopted) },
	}
}

func recoverCommand(c *console) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use: "recover", Short: "Go on from this host when most voters are lost", Example: "isthmus recover",
		Long: "Go on from this host when the majority of the voters is lost for good.\n" +
			"It refuses while this host is cut off or a voter shows a sign of life, and asks in a terminal.",
		RunE: func(cmd *cobra.Command, _ []string) error { return rescue(cmd, c, "recover", struct{}{}, force) },
	}
	toggle(cmd.Flags(), &force, "force", forceRescue)
	return cmd
}

// backupCommand replaces an older backup only when the new one is complete.
func backupCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use: "backup [FILE]", Short: "Write what the cluster agreed about to a file", Example: "isthmus backup /root/isthmus.json",
		Long: "Write what the cluster agreed about to a file. Without one, or with -, print it.",
		RunE: func(cmd *cobra.Command, args []string) error {
			copied, err := get[json.RawMessage](cmd.Context(), c, "backup")
			if err != nil {
				return err
			}
			if len(args) == 0 || args[0] == "-" {
				_, err := fmt.Fprintf(cmd.OutOrStdout(), "%s\n", copied)
				return err
			}
			if err := disk.WriteFile(args[0], copied); err != nil {
				return fmt.Errorf("write backup: %w", err)
			}
			return nil
		},
	}
}

func restoreCommand(c *console) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use: "restore FILE", Short: "Go on from a backup when no host has a newer copy", Example: "isthmus restore /root/isthmus.json",
		Long: "Go on from a backup when no host has a newer copy.\nFILE is what isthmus backup wrote; - is the standard input.",
		RunE: func(cmd *cobra.Command, args []string) error {
			b, err := readBackup(args[0])
			if err != nil {
				return fmt.Errorf("read backup: %w", err)
			}
			return rescue(cmd, c, "restore", b, force)
		},
	}
	toggle(cmd.Flags(), &force, "force", forceRescue)
	return cmd
}

func readBackup(file string) (json.RawMessage, error) {
	from := os.Stdin
	if file != "-" {
		f, err := os.Open(file)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		from = f
	}
	b, err := io.ReadAll(io.LimitReader(from, report.MaxBackup))
	b = []byte(config.Text(b)) // another shell may have saved what ssh brought
	if err == nil && !json.Valid(b) {
		err = fmt.Errorf("%s is not what isthmus backup writes", file)
	}
	return b, err
}

func renderRemove(w io.Writer, r report.Removed) {
	fmt.Fprintf(w, "Removed %s (%s): it is never let in again. To join, it must be reset there: isthmus reset.\n", r.Name, r.Host.Short())
	if len(r.Freed) > 0 {
		fmt.Fprintf(w, "Free for others: %s.\n", leasesText(r.Freed))
	}
	if len(r.Quarantine) > 0 {
		fmt.Fprintf(w, "Kept from others, since its frames cannot be kept out: %s.\n", leasesText(r.Quarantine))
		fmt.Fprintf(w, "They are free once %s itself says that it stopped, or with --dead if it is off and will not come back.\n", r.Name)
	}
}

func leasesText(leases []cluster.Lease) string {
	var out []string
	for _, l := range leases {
		out = append(out, l.Block.String())
	}
	return strings.Join(out, ", ")
}

func renderLeave(w io.Writer, _ report.Left) {
	fmt.Fprintln(w, "Left: this host holds nothing in the cluster any more.")
	fmt.Fprintln(w, "To join again, disable and enable the plugin, or start it again.")
}

func renderAdopted(w io.Writer, a report.Adopted) {
	fmt.Fprintf(w, "This machine goes on as %s, and connects its containers again.\n", a.Name)
}

// renderRebuilt shows what recover and restore put together.
func renderRebuilt(w io.Writer, r ledger.Report) {
	fmt.Fprintf(w, "Cluster %s goes on from this host, from the copy of %s at index %d, as generation %d.\n", r.Cluster, r.Base, r.Index, r.Gen)
	var rows [][]string
	for _, h := range r.Heard {
		rows = append(rows, []string{h.Name, h.Host.Short(), "heard", fmt.Sprint(h.Index)})
	}
	for _, h := range r.Fenced {
		rows = append(rows, []string{h.Name, h.Host.Short(), "kept out until it returns", ""})
	}
	table(w, "No host.", "HOST ID STATE INDEX", rows)
	for _, c := range r.Refused {
		fmt.Fprintf(w, "  - %s claims %s: %s\n", c.Name, c.Claim.Block, c.Why)
	}
}

const forceRescue = "Although this host seems cut off, or a voter shows a sign of life; and ask nothing."

// rescue has the plugin make a new registry, by recover or restore. A person is asked first: only they know whether hosts that are
// silent are lost.
func rescue(cmd *cobra.Command, c *console, name string, body any, force bool) error {
	plugin, err := Connect(cmd.Context(), c.socket)
	if err != nil {
		return err
	}
	if force {
		name += "?force"
	} else if terminal(cmd.InOrStdin()) {
		var plan report.Rehearsed
		if err := plugin.Await(cmd.Context(), name+"/rehearse", body, &plan); err != nil {
			return err
		}
		if err := confirmLost(cmd, plan.Lost); err != nil {
			return err
		}
	}
	var done ledger.Report
	if err := plugin.Await(cmd.Context(), name, body, &done); err != nil {
		return err
	}
	return c.show(cmd, done, func(w io.Writer) { renderRebuilt(w, done) })
}

func terminal(r io.Reader) bool {
	f, ok := r.(*os.File)
	if !ok {
		return false
	}
	_, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	return err == nil
}

var errNotConfirmed = errors.New("nothing was changed")

// confirmLost fails unless the answer is yes.
func confirmLost(cmd *cobra.Command, hosts []string) error {
	if len(hosts) == 0 {
		return nil
	}
	if !confirm(cmd, fmt.Sprintf("No answer from %s.\nIf they still run, there will be two registries, and addresses are given out twice.\nAre they lost for good?",
		printable(cluster.Listed(hosts)))) {
		return errNotConfirmed
	}
	return nil
}

// confirm asks a question and reports whether the answer is yes.
func confirm(cmd *cobra.Command, question string) bool {
	fmt.Fprintf(cmd.ErrOrStderr(), "%s [y/N] ", question)
	typed := make(chan string, 1)
	go func() { // Ctrl-C ends no read
		var line string
		for b := make([]byte, 1); !strings.HasSuffix(line, "\n"); line += string(b) { // A buffer would swallow the next answer.
			if _, err := io.ReadFull(cmd.InOrStdin(), b); err != nil {
				break
			}
		}
		typed <- strings.TrimSpace(line)
	}()
	select {
	case line := <-typed:
		word, _ := choice.Of(line, "off", "on")
		return word == "on" || strings.EqualFold(line, "y")
	case <-cmd.Context().Done():
		return false
	}
}

func resetCommand(c *console) *cobra.Command {
	var force bool
	var state string
	cmd := &cobra.Command{
		Use: "reset", Short: "Make this host a new one", Example: "isthmus reset",
		Long: "Clear this host of all that isthmus made, and make it a new host.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := Connect(cmd.Context(), c.socket)
			if !errors.Is(err, ErrNoPlugin) || c.socket != "" {
				return change(cmd, c, "reset", report.ResetRequest{Force: force}, renderReset)
			}
			if err := c.Reset(cmd.Context(), state); err != nil {
				return err
			}
			return c.show(cmd, report.Reset{}, func(w io.Writer) {
				fmt.Fprintf(w, "No plugin is running: cleared the kernel and %s.\n", state)
				fmt.Fprintln(w, "The state of a managed plugin goes with docker plugin rm.")
			})
		},
	}
	toggle(cmd.Flags(), &force, "force", "Although containers are attached, or the cluster needs this host's vote.")
	cmd.Flags().StringVar(&state, "state", "/var/lib/isthmus", "Where no plugin answers, clear `DIR`, the state of a plain install.")
	return cmd
}

func renderReset(w io.Writer, r report.Reset) {
	fmt.Fprintln(w, "Reset: this is a new host now.")
	if len(r.Left) > 0 {
		fmt.Fprintln(w, "The cluster was not told, and keeps what it held for the old one:")
		for _, l := range r.Left {
			fmt.Fprintln(w, "  - "+l)
		}
	}
}
