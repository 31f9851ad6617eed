package cli

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

func promoteCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use:     "promote CONTAINER",
		Short:   "Make a local copy of a stateful service the original",
		Example: "isthmus promote shop-db-1",
		Long: "Let the names of a local container lead to it, instead of to the containers on other hosts that have their own data.\n" +
			"Stop the former original first, because it keeps its established connections.",
		RunE: func(cmd *cobra.Command, args []string) error {
			return postAndShow(cmd, c, "promote", report.PromoteRequest{Container: args[0]}, renderPromoted)
		},
	}
}

func renderPromoted(w io.Writer, res report.PromoteResult) {
	paragraph(w, "", "Container %s is now the original for these names: %s.", res.Container, cluster.FormatList(res.Names))

	if len(res.Unreachable) > 0 {
		paragraph(w, "", "These hosts use the former original until they can reach another host: %s.", cluster.FormatList(res.Unreachable))
	}
}
