// Command manpage prints the manual page isthmus(1), which it generates from the program's command definitions:
//
//	go run ./scripts/manpage >isthmus.1
//
// The date comes from SOURCE_DATE_EPOCH, and is omitted if that is unset, so that the output is reproducible.
package main

import (
	"fmt"
	"io"
	"os"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/isthmus-net/isthmus/plugin/cli"
)

func main() {
	date := ""
	if epoch, err := strconv.ParseInt(os.Getenv("SOURCE_DATE_EPOCH"), 10, 64); err == nil {
		date = time.Unix(epoch, 0).UTC().Format(time.DateOnly)
	}
	write(os.Stdout, cli.Program{}.Command(), date)
}

// about contains the sections that cannot be generated from the commands, as pairs of a term and its description.
var about = []struct {
	title string
	terms [][2]string
}{
	{"FILES", [][2]string{
		{"/etc/isthmus/isthmus.conf", "Settings of the service that the Debian and RPM packages install. Each line has the form NAME=value, with the variables above."},
		{"/etc/isthmus/key, /etc/isthmus/bgp", "The service's cluster key and BGP passwords."},
		{"/var/lib/isthmus", "State of the service. The state of the managed plugin is in Docker's own directory."},
		{"/run/docker/isthmus", "The executable of the managed plugin. Use it to run isthmus install."},
		{"/run/docker/plugins/isthmus.sock, /run/docker/plugins/*/isthmus.sock", "Sockets of the service and of the managed plugin, to which the commands connect."},
	}},
	{"EXIT STATUS", [][2]string{
		{"0", "The command succeeded and found no problem."},
		{"1", "The command failed, or it reported a problem."},
		{"80", "A command, flag or value is invalid. Nothing was changed."},
	}},
	{"SEE ALSO", [][2]string{{"https://github.com/isthmus-net/isthmus", "The manual, including all settings, network options and problem codes."}}},
}

func write(w io.Writer, root *cobra.Command, date string) {
	fmt.Fprintf(w, ".TH ISTHMUS 1 %q isthmus\n", date)
	fmt.Fprintf(w, ".SH NAME\nisthmus \\- %s\n", escape(strings.ToLower(root.Short[:1])+root.Short[1:]))
	fmt.Fprint(w, ".SH SYNOPSIS\n.B isthmus\n.I COMMAND\n[flags]\n.br\n.B docker isthmus\n.I COMMAND\n[flags]\n")
	fmt.Fprintf(w, ".SH DESCRIPTION\n%s\n", escape(root.Long))
	fmt.Fprint(w, ".SH COMMANDS\n")
	var settings *pflag.FlagSet
	writeCommands(w, root, "", func(cmd *cobra.Command) {
		if cmd.Name() == "serve" {
			settings = cmd.LocalFlags()
			fmt.Fprint(w, "Its flags are the settings below.\n")
			return
		}
		if cmd.HasAvailableLocalFlags() {
			fmt.Fprint(w, ".RS\n")
			writeFlags(w, cmd.LocalFlags())
			fmt.Fprint(w, ".RE\n")
		}
	})
	fmt.Fprint(w, ".SH OPTIONS\nThese options apply to all commands.\n")
	writeFlags(w, root.PersistentFlags())
	fmt.Fprint(w, ".SH SETTINGS\nEach setting is a flag of isthmus serve, and a variable of the managed plugin and of the service.\n")
	writeFlags(w, settings)
	for _, section := range about {
		fmt.Fprintf(w, ".SH %s\n", section.title)
		for _, term := range section.terms {
			fmt.Fprintf(w, ".TP\n.B %s\n%s\n", escape(term[0]), escape(term[1]))
		}
	}
}

// writeCommands writes an entry for each runnable subcommand of cmd, and calls own after each entry to add its flags.
func writeCommands(w io.Writer, cmd *cobra.Command, path string, own func(*cobra.Command)) {
	for _, sub := range cmd.Commands() {
		if sub.Hidden {
			continue
		}
		if name, args, _ := strings.Cut(sub.Use, " "); args != "COMMAND" {
			text := sub.Long
			if text == "" {
				text = sub.Short + "."
			}
			fmt.Fprintf(w, ".TP\n\\fB%s\\fR \\fI%s\\fR\n%s\n", escape(path+name), escape(strings.TrimPrefix(args, "[COMMAND]")), escape(text))
			own(sub)
		}
		writeCommands(w, sub, path+sub.Name()+" ", own)
	}
}

// variable matches the name of the environment variable at the end of a flag's help text.
var variable = regexp.MustCompile(` \[\$([A-Z_]+)\]$`)

func writeFlags(w io.Writer, flags *pflag.FlagSet) {
	flags.VisitAll(func(f *pflag.Flag) {
		takes, help := pflag.UnquoteUsage(f)
		name := "--" + f.Name
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		fmt.Fprintf(w, ".TP\n\\fB%s\\fR", escape(name))
		if takes != "" {
			fmt.Fprintf(w, " \\fI%s\\fR", escape(takes))
		}
		if env := variable.FindStringSubmatch(help); env != nil {
			fmt.Fprintf(w, ", \\fB%s\\fR", env[1])
		}
		fmt.Fprintf(w, "\n%s\n", escape(variable.ReplaceAllString(help, "")))
		if f.DefValue != "" && f.DefValue != "false" {
			fmt.Fprintf(w, "Default: %s.\n", escape(f.DefValue))
		}
	})
}

// escape prevents roff from interpreting text as requests, and starts each sentence on a new line, as roff recommends.
func escape(text string) string {
	text = strings.NewReplacer(`\`, `\e`, "-", `\-`, ". ", ".\n", "\n.", "\n\\&.", "\n'", "\n\\&'").Replace(text)
	if strings.HasPrefix(text, ".") || strings.HasPrefix(text, "'") {
		text = `\&` + text
	}
	return text
}
