package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/plugin/report"
)

func exportCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use:     "export [NETWORK]",
		Short:   "Print the commands that create the networks",
		Example: "isthmus networks export app",
		Long: "Print the command that creates a network with all its options, including those that updates have set.\n" +
			"NETWORK is a name, and may be that of a removed network with everywhere=on. Without it, all existing networks are printed.",
		ValidArgsFunction: fromPlugin(c, "networks", dockerNames),
		RunE: func(cmd *cobra.Command, args []string) error {
			plugin, err := Connect(cmd.Context(), c.socket)
			if err != nil {
				return err
			}

			var all []report.Export
			if err := plugin.Post(cmd.Context(), "networks/export", struct{}{}, &all); err != nil {
				return fmt.Errorf("export networks: %w", err)
			}

			isNamed := len(args) > 0
			all = slices.DeleteFunc(all, func(e report.Export) bool { return isNamed && e.Name != args[0] })

			if isNamed && len(all) == 0 {
				return fmt.Errorf("export network %s: this host knows no network of that name; omit the name to list all", printable(args[0]))
			}

			return c.show(cmd, report.NonNil(all), func(w io.Writer) { renderExports(w, cmd.ErrOrStderr(), all, isNamed) })
		},
	}
}

// renderExports writes only commands to w, so that a shell can run the output.
func renderExports(w, remarks io.Writer, all []report.Export, withRemoved bool) {
	for _, e := range all {
		isRemoved := !e.RemovedAt.IsZero()
		if isRemoved {
			fmt.Fprintf(remarks, "Network %s was removed on %s at %s.\n",
				printable(e.Name), printable(cmp.Or(e.RemovedOn, "an unknown host")), e.RemovedAt.Local().Format(time.DateTime))
		}

		if withRemoved || !isRemoved {
			fmt.Fprintln(w, e.Command)
		}
	}
}
