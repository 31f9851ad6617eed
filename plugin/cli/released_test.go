package cli

import (
	"reflect"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/released"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// TestReleasedFields guards the fields of the --json output, on which scripts depend.
func TestReleasedFields(t *testing.T) {
	var entries []string
	for command, output := range map[string]any{
		"status":           report.Status{},
		"doctor":           doctorResult{},
		"members":          []cluster.Member{},
		"networks":         []driver.NetworkStatus{},
		"networks forget":  report.ForgetResult{},
		"networks export":  []report.Export{},
		"networks update":  report.UpdateResult{},
		"endpoints":        []driver.EndpointStatus{},
		"ipam":             []report.Pool{},
		"promote":          report.PromoteResult{},
		"ipam release":     report.ReleaseResult{},
		"watch":            report.Event{},
		"trace":            report.Trace{},
		"node rm":          report.RemoveResult{},
		"leave":            report.LeaveResult{},
		"recover, restore": ledger.Report{},
		"reset":            report.ResetResult{},
		"uninstall":        uninstallResult{},
	} {
		entries = append(entries, released.Fields(command+": ", reflect.TypeOf(output))...)
	}

	released.Check(t, "testdata/fields.released", entries, *update)
}

// TestReleasedCommands guards the commands, their aliases and their flags.
func TestReleasedCommands(t *testing.T) {
	released.Check(t, "testdata/commands.released", spellings(Program{}.Command()), *update)
}

func spellings(cmd *cobra.Command) []string {
	path := cmd.CommandPath()
	entries := []string{path}

	for _, alias := range cmd.Aliases {
		entries = append(entries, cmd.Parent().CommandPath()+" "+alias)
	}

	cmd.LocalFlags().VisitAll(func(flag *pflag.Flag) {
		entries = append(entries, path+" --"+flag.Name)
		if flag.Shorthand != "" {
			entries = append(entries, path+" -"+flag.Shorthand)
		}
	})

	for _, sub := range cmd.Commands() {
		entries = append(entries, spellings(sub)...)
	}

	return entries
}
