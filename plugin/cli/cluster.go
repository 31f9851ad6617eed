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

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/textfile"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

func nodeCommand(c *console) *cobra.Command {
	node := &cobra.Command{Use: "node COMMAND", Short: "List hosts, or remove another host"}
	list := membersCommand(c)
	list.Use, list.Aliases, list.Short, list.Example = "ls", []string{"list"}, "List the hosts of the cluster (same as members)", "isthmus node ls"
	var dead, force bool
	remove := &cobra.Command{
		Use: "rm HOST", Aliases: []string{"remove"}, Short: "Permanently remove another host", Example: "isthmus node rm host3 --dead",
		Long: "Permanently remove another host from the cluster and release its resources. The host must be reset before it can join again.\n" +
			"HOST is the host's name, its ID, or the first eight characters of its ID. An ambiguous name is refused.",
		ValidArgsFunction: fromPlugin(c, "status", otherHosts),
		RunE: func(cmd *cobra.Command, args []string) error {
			return removeHost(cmd, c, report.RemoveRequest{What: args[0], Dead: dead, Force: force})
		},
	}
	toggle(remove.Flags(), &dead, "dead", "Confirm that the host is off and will not return, so other hosts may reuse its addresses immediately.")
	toggle(remove.Flags(), &force, "force", "With --dead, remove the host even if it still responds.")
	toggle(remove.Flags(), new(bool), "yes", yesHelp)
	node.AddCommand(list, remove)
	return node
}

func removeHost(cmd *cobra.Command, c *console, req report.RemoveRequest) error {
	plugin, err := Connect(cmd.Context(), c.socket)
	if err != nil {
		return err
	}

	var res report.RemoveResult
	if err := plugin.Post(cmd.Context(), "node/rm", req, &res); err != nil {
		return err
	}

	warn(cmd, res.Warning)

	return c.show(cmd, res, func(w io.Writer) { renderRemove(w, res) })
}

func leaveCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use: "leave", Short: "Remove this host from the cluster", Example: "isthmus leave",
		Long: "Remove this host from the cluster and release all its resources.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return postAndShow(cmd, c, "leave", struct{}{}, renderLeave)
		},
	}
}

func keyCommand(c *console) *cobra.Command {
	cmd := &cobra.Command{Use: "key COMMAND", Short: "Manage the cluster key"}
	var req report.RotateRequest
	rotate := &cobra.Command{
		Use: "rotate", Short: "Rotate the cluster key and the WireGuard keys", Example: "isthmus key rotate --keep 48h",
		Long: "Replace the cluster key and the keys of encrypted networks on all hosts, without interrupting container traffic. A cluster without a key gets its first one.\n" +
			"Offline hosts use the old key to fetch the new one, provided that they return within the --keep period.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			members, _ := get[[]cluster.Member](cmd.Context(), c, "members") // The rotation waits for a plugin that is not ready.
			warn(cmd, rotationWarning(members))

			return postAndShow(cmd, c, "key/rotate", req, renderRotated)
		},
	}
	rotate.Flags().DurationVar(&req.Keep, "keep", 7*24*time.Hour, "Accept the old key from returning hosts for this `TIME`, such as 48h.")
	toggle(rotate.Flags(), new(bool), "yes", yesHelp)
	cmd.AddCommand(rotate)
	return cmd
}

// rotationWarning names the hosts that will keep their old WireGuard keys, or returns "".
func rotationWarning(members []cluster.Member) string {
	var offline []string
	for _, m := range members {
		if m.State == cluster.Failed {
			offline = append(offline, m.Info.Name)
		}
	}

	if len(offline) == 0 {
		return ""
	}

	return fmt.Sprintf("The plugin does not respond on %s. Until it returns, the rotation disconnects any containers there from encrypted networks.",
		cluster.FormatList(offline))
}

func renderRotated(w io.Writer, r report.RotateResult) {
	fmt.Fprintf(w, "The cluster key was rotated. Offline hosts can rejoin with the old key until %s", r.Until.Local().Format("2006-01-02 15:04"))
	if len(r.Away) > 0 {
		fmt.Fprintf(w, ": %s", strings.Join(r.Away, ", "))
	}
	fmt.Fprintln(w, ".\nNew hosts need the new key, which `isthmus invite` provides.")
}

// postAndShow sends a request to the plugin and prints the result.
func postAndShow[Req, Resp any](cmd *cobra.Command, c *console, name string, req Req, render func(io.Writer, Resp)) error {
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
		Use: "adopt", Short: "Keep this host's identity on new hardware", Example: "isthmus adopt",
		Long: "Keep this host's identity and networks after moving it to different hardware, such as another hypervisor.\nReset a clone instead, because two machines cannot be the same host.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return postAndShow(cmd, c, "adopt", struct{}{}, renderAdopted)
		},
	}
}

func recoverCommand(c *console) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use: "recover", Short: "Rebuild the cluster from this host after losing quorum", Example: "isthmus recover",
		Long: "Rebuild the cluster from this host after a majority of the voters is permanently lost.\n" +
			"The command refuses to run while this host is partitioned from the network or a missing voter still responds. In a terminal, it asks for confirmation.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return rebuildCluster(cmd, c, "recover", struct{}{}, force)
		},
	}
	toggle(cmd.Flags(), &force, "force", forceRebuildHelp)
	return cmd
}

// backupCommand returns the backup command. It replaces an existing backup only after the new one is completely
// written.
func backupCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use: "backup [FILE]", Short: "Write the cluster state to a file", Example: "isthmus backup /root/isthmus.json",
		Long: "Write the cluster state to FILE. If FILE is omitted or is -, write to standard output.",
		RunE: func(cmd *cobra.Command, args []string) error {
			copied, err := get[json.RawMessage](cmd.Context(), c, "backup")
			if err != nil {
				return err
			}
			if len(args) == 0 || args[0] == "-" {
				_, err := fmt.Fprintf(cmd.OutOrStdout(), "%s\n", copied)
				return err
			}
			target, err := backupTarget(args[0])
			if err != nil {
				return fmt.Errorf("write backup: %w", err)
			}
			if err := disk.WriteFile(target, copied); err != nil {
				return fmt.Errorf("write backup: %w", err)
			}
			return nil
		},
	}
}

func restoreCommand(c *console) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use: "restore FILE", Short: "Rebuild the cluster from a backup", Example: "isthmus restore /root/isthmus.json",
		Long: "Rebuild the cluster from a backup when no host has a newer copy of the cluster state.\nFILE is a file written by isthmus backup, or - for standard input.",
		RunE: func(cmd *cobra.Command, args []string) error {
			b, err := readBackup(args[0])
			if err != nil {
				return fmt.Errorf("read backup: %w", err)
			}
			return rebuildCluster(cmd, c, "restore", b, force)
		},
	}
	toggle(cmd.Flags(), &force, "force", forceRebuildHelp)
	return cmd
}

func readBackup(file string) (json.RawMessage, error) {
	b, err := readText(file)
	if err == nil && !json.Valid(b) {
		err = fmt.Errorf("%s was not written by isthmus backup", file)
	}
	return b, err
}

// readText reads the saved output of a command from a file, or from standard input if file is -.
func readText(file string) ([]byte, error) {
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
	if err != nil {
		return nil, err
	}

	text, err := textfile.Decode(b) // The file may have been re-encoded by the shell that saved the output of ssh.

	return []byte(text), err
}

func renderRemove(w io.Writer, r report.RemoveResult) {
	if strings.HasSuffix(r.Name, "-"+r.Host.Short()) { // The machine has already joined under a new identity.
		fmt.Fprintf(w, "Removed the former identity %s permanently.\n", r.Name)
	} else {
		fmt.Fprintf(w, "Removed %s (%s) permanently. To make that machine join again, run `isthmus reset` on it.\n", r.Name, r.Host.Short())
	}
	if len(r.Freed) > 0 {
		fmt.Fprintf(w, "Released address blocks: %s.\n", leasesText(r.Freed))
	}
	if len(r.Quarantine) > 0 {
		fmt.Fprintf(w, "Quarantined address blocks, because the host's traffic cannot be blocked: %s.\n", leasesText(r.Quarantine))
		fmt.Fprintf(w, "These blocks are released when %s confirms that it has stopped using them. If it is off and will not return, repeat the command with --dead.\n", r.Name)
	}
}

func leasesText(leases []cluster.Lease) string {
	var out []string
	for _, l := range leases {
		out = append(out, l.Block.String())
	}
	return strings.Join(out, ", ")
}

func renderLeave(w io.Writer, _ report.LeaveResult) {
	fmt.Fprintln(w, "This host has left the cluster and released all its resources.")
	fmt.Fprintln(w, "To join again, disable and enable the plugin, or restart it.")
}

func renderAdopted(w io.Writer, a report.AdoptResult) {
	fmt.Fprintf(w, "This machine now runs as host %s and is reconnecting its containers.\n", a.Name)
}

// renderRebuilt prints the result of recover or restore.
func renderRebuilt(w io.Writer, r ledger.Report) {
	fmt.Fprintf(w, "Cluster %s was rebuilt on this host from the copy of %s at index %d. It is now at generation %d.\n", r.Cluster, r.Base, r.Index, r.Gen)
	var rows [][]string
	for _, h := range r.Responded {
		rows = append(rows, []string{h.Name, h.Host.Short(), "responded", fmt.Sprint(h.Index)})
	}
	for _, h := range r.Fenced {
		rows = append(rows, []string{h.Name, h.Host.Short(), "fenced until it returns", ""})
	}
	table(w, "No hosts.", "HOST ID STATE INDEX", rows)
	for _, c := range r.Refused {
		fmt.Fprintf(w, "  - %s claims %s: %s\n", c.Name, c.Claim.Block, c.Why)
	}
}

const forceRebuildHelp = "Skip the confirmation, and continue even if this host seems partitioned or a voter still responds."

// rebuildCluster asks the plugin to rebuild the cluster state, for recover or restore. In a terminal it first asks for
// confirmation, because only the user knows whether unresponsive hosts are permanently lost.
func rebuildCluster(cmd *cobra.Command, c *console, name string, body any, force bool) error {
	plugin, err := Connect(cmd.Context(), c.socket)
	if err != nil {
		return err
	}
	if force {
		name += "?force"
	} else if isTerminalInput(cmd.InOrStdin()) {
		var plan report.RecoveryPlan
		if err := plugin.Await(cmd.Context(), name+"/rehearse", body, &plan); err != nil {
			return err
		}
		if err := confirmRebuild(cmd, plan.Lost); err != nil {
			return err
		}
	}
	var done ledger.Report
	if err := plugin.Await(cmd.Context(), name, body, &done); err != nil {
		return err
	}
	return c.show(cmd, done, func(w io.Writer) { renderRebuilt(w, done) })
}

// confirmRebuild returns an error unless the user accepts the effects of a rebuild without the given voters.
func confirmRebuild(cmd *cobra.Command, lost []string) error {
	const warning = "The rebuild disconnects the containers of hosts that do not respond, and containers whose addresses belong to another host."

	if len(lost) == 0 {
		warn(cmd, warning)
		return nil
	}

	question := fmt.Sprintf("%s\nNo response from %s.\n"+
		"If these hosts are still running, the cluster will split in two and assign the same addresses twice.\nAre they permanently lost?",
		warning, printable(cluster.FormatList(lost)))
	if !confirm(cmd, question) {
		return errNotConfirmed
	}

	return nil
}

func resetCommand(c *console) *cobra.Command {
	var force bool
	var state string
	cmd := &cobra.Command{
		Use: "reset", Short: "Erase this host's state and give it a new identity", Example: "isthmus reset",
		Long: "Remove everything that isthmus created on this host, and give the host a new identity.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := Connect(cmd.Context(), c.socket)
			offline := errors.Is(err, ErrNoPlugin) && c.socket == ""
			if err := verifyReset(state, offline); err != nil {
				return fmt.Errorf("reset: %w. Nothing was changed", err)
			}
			if offline || force { // Otherwise, the plugin refuses while containers are attached.
				warn(cmd, resetWarning(cmd, c))
			}
			if !offline {
				return postAndShow(cmd, c, "reset", report.ResetRequest{Force: force}, renderReset)
			}
			if err := c.Reset(cmd.Context(), state); err != nil {
				return err
			}
			return c.show(cmd, report.ResetResult{}, func(w io.Writer) {
				fmt.Fprintf(w, "The plugin is not running. Removed its kernel objects and cleared %s.\n", state)
				fmt.Fprintln(w, "To delete the state of a managed plugin, use docker plugin rm.")
			})
		},
	}
	toggle(cmd.Flags(), &force, "force", "Reset even if containers are attached or the cluster needs this host's vote.")
	toggle(cmd.Flags(), new(bool), "yes", yesHelp)
	cmd.Flags().StringVar(&state, "state", defaultState, "If the plugin is not running, clear `DIR`, the state directory of the package or binary.")
	return cmd
}

// resetWarning returns "" only if the plugin confirms that no container is attached.
func resetWarning(cmd *cobra.Command, c *console) string {
	if s, err := get[report.Status](cmd.Context(), c, "status"); err == nil && s.Ready && s.Endpoints == 0 {
		return ""
	}

	return "The reset disconnects any running containers on this host from their isthmus networks."
}

// verifyReset checks the value of --state. A running plugin resets its own state, but a wrong value shows that the user
// means something else.
func verifyReset(state string, offline bool) error {
	if !offline && state == defaultState {
		return nil
	}
	if err := verifyStateFlag(state); err != nil {
		return err
	}
	if offline {
		return verifyStateUnused(state)
	}

	return nil
}

func renderReset(w io.Writer, r report.ResetResult) {
	fmt.Fprintln(w, "This host was reset and has a new identity.")
	if len(r.Left) > 0 {
		fmt.Fprintln(w, "The cluster could not be notified, and still reserves these resources for the old identity:")
		for _, l := range r.Left {
			fmt.Fprintln(w, "  - "+l)
		}
	}
}
