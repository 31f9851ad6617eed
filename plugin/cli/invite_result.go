package cli

import (
	"context"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

const (
	// settleTime is how long a new host may need to choose its address, and to create the shared networks.
	settleTime = 20 * time.Second
	// startTime is how long a plugin that was just enabled may need to become ready.
	startTime  = 5 * time.Second
	retryDelay = 250 * time.Millisecond
	// maxLost is how many lost datagrams still allow another test, which can lose one for each of the two tunnels. A
	// port-scan jail typically bans a host after five.
	maxLost = 2
)

// inviteResultCommand returns the command with which an invitation ends on the invited host.
func inviteResultCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use: "invite-result INVITER", Short: "Test the connection to the host that has invited this host", Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			inviter, err := netip.ParseAddrPort(args[0])
			if err != nil {
				return newUsageError(cmd, err)
			}

			result, err := awaitOpenPorts(cmd.Context(), c, inviter)
			if err != nil {
				return fmt.Errorf("%w; run isthmus doctor on both hosts", err)
			}

			result.Problems = append(result.Problems, sandboxProblems(cmd.Context(), c)...)
			if err := c.show(cmd, result, func(w io.Writer) { renderInviteResult(w, result) }); err != nil {
				return err
			}

			if len(result.Problems) > 0 {
				return ErrUnhealthy
			}

			return nil
		},
	}
}

// awaitOpenPorts repeats the test of the ports until they are open, settleTime has passed, or too many datagrams
// are lost. It returns the last result.
func awaitOpenPorts(ctx context.Context, c *console, inviter netip.AddrPort) (report.PortCheck, error) {
	deadline := time.Now().Add(settleTime)
	lost := 0

	for {
		var result report.PortCheck

		plugin, err := Connect(ctx, c.socket)
		if err == nil {
			err = plugin.Post(ctx, "ports/check", report.PortCheckRequest{Inviter: inviter}, &result)
		}

		lost += result.Lost

		isOpen := err == nil && !result.Pending && len(result.Problems) == 0 && len(result.Warnings) == 0
		if isOpen || lost > maxLost || time.Now().After(deadline) || !notify.Wait(ctx, nil, retryDelay) {
			return result, err
		}
	}
}

// sandboxProblems returns the problems that keep a running plugin from the network namespaces of containers. It waits
// for a plugin that is still starting.
func sandboxProblems(ctx context.Context, c *console) []problem.Problem {
	ctx, cancel := context.WithTimeout(ctx, startTime)
	defer cancel()

	isUnrelated := func(p problem.Problem) bool {
		return p.Code != problem.SandboxesUnshared && p.Code != problem.SandboxesElsewhere
	}

	for {
		s, err := get[report.Status](ctx, c, "status")
		if err != nil || s.Ready || !notify.Wait(ctx, nil, retryDelay) {
			return slices.DeleteFunc(s.Problems, isUnrelated)
		}
	}
}

func renderInviteResult(w io.Writer, r report.PortCheck) {
	for _, finding := range r.Findings {
		paragraph(w, "", "%s", printable(finding))
	}

	if len(r.Warnings) > 0 {
		paragraph(w, "", "Warning: a tunnel is blocked. A network that needs this tunnel will have the following problem:")
		renderProblems(w, r.Warnings, nil)
	}

	if len(r.Problems) > 0 {
		paragraph(w, "", "The invited host does not work yet. Apply these remedies there, and repeat the invitation:")
		renderProblems(w, r.Problems, nil)
	}
}
