// Package cli implements the isthmus command line. Most commands send a request to the plugin on this host over its
// Unix socket. The serve command runs the plugin, and reset does its work directly if no plugin is running. Each
// command is built by a function in the file for its subject, and is registered in [Program.Command].
package cli

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/doctor"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Program provides the operations that the CLI performs itself instead of requesting them from a running plugin.
type Program struct {
	Version string
	// Manifest is the config.json of the managed plugin.
	Manifest []byte
	// Serve runs the plugin. refused is the error from validating the settings, or nil.
	Serve func(ctx context.Context, cfg config.Config, refused error) error
	// Reset clears a host on which the plugin is not running.
	Reset func(ctx context.Context, state string) error
	// Kernel gives isthmus doctor and isthmus setup access to the host's kernel.
	Kernel func() (doctor.Kernel, error)
}

// Main runs the command in os.Args, and exits with a non-zero status if the command fails.
func (p Program) Main() {
	launch()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	name, args := calledAs(os.Args)
	if err := p.run(ctx, name, os.Stdout, args); err != nil {
		fmt.Fprintf(escaper{to: os.Stderr}, "%s: %v\n", name, err)
		os.Exit(exitStatus(err))
	}
}

// Run runs the command in args and writes its output to out.
func (p Program) Run(ctx context.Context, out io.Writer, args ...string) error {
	return p.run(ctx, "isthmus", out, args)
}

// run is like Run, but shows name as the program's name in help and error messages.
func (p Program) run(ctx context.Context, name string, out io.Writer, args []string) error {
	root := p.Command()
	root.Annotations = map[string]string{cobra.CommandDisplayNameAnnotation: name}
	root.SetOut(out) // JSON, keys and scripts must stay exact, so commands use screenOf for other text.
	root.SetErr(escaper{to: os.Stderr})
	root.SetArgs(append([]string{}, args...)) // cobra would use os.Args if the slice were nil.
	var unknown error
	root.SetHelpFunc(func(cmd *cobra.Command, _ []string) {
		if cmd.HasSubCommands() && cmd.Flags().NArg() > 0 { // For an unknown subcommand, cobra would show the parent's help.
			unknown = validateArgs(cmd, cmd.Flags().Args())
			return
		}
		help(cmd)
	})
	return errors.Join(root.ExecuteContext(ctx), unknown)
}

// Command returns the root command with all subcommands.
func (p Program) Command() *cobra.Command {
	c := &console{Program: p}
	root := &cobra.Command{
		Use: "isthmus COMMAND", Short: "One Docker network across many hosts", Version: p.Version, SilenceErrors: true, SilenceUsage: true,
		Long: "One Docker network across many hosts. The serve command runs the plugin; the other commands query or control the plugin on this host.",
	}
	root.Flags().Bool("version", false, "Show the version of this command.")
	flags := root.PersistentFlags()
	flags.BoolP("help", "h", false, "Show this help.")
	toggle(flags, &c.json, "json", "Print the output as JSON.")
	flags.StringVar(&c.socket, "socket", os.Getenv("ISTHMUS_SOCKET"),
		"Connect to the plugin on socket `FILE`, or listen on it with serve. [$ISTHMUS_SOCKET]")
	flags.Lookup("socket").DefValue = ""
	root.AddCommand(
		statusCommand(c), doctorCommand(c), membersCommand(c), networksCommand(c), endpointsCommand(c), ipamCommand(c), watchCommand(c), traceCommand(c), promoteCommand(c),
		inviteCommand(c), keyCommand(c), nodeCommand(c), leaveCommand(c), adoptCommand(c), recoverCommand(c), backupCommand(c), restoreCommand(c), resetCommand(c),
		setupCommand(c), serveCommand(c), installCommand(c), uninstallCommand(c), completionCommand(), versionCommand(c), licensesCommand(c), metadataCommand(c),
		inviteResultCommand(c),
	)
	configureCommand(root)
	root.SetHelpCommand(helpCommand())
	root.SetFlagErrorFunc(newUsageError)
	return root
}

func serveCommand(c *console) *cobra.Command {
	var s config.Settings
	cmd := &cobra.Command{Use: "serve", Short: "Run the plugin", Example: "isthmus serve --join host1 --key-file /etc/isthmus.key", RunE: func(cmd *cobra.Command, _ []string) error {
		cfg, refused := s.Check()
		cfg.Version, cfg.Recheck = c.Version, s.Check
		if c.socket != "" {
			cfg.Socket = c.socket
		}
		return c.Serve(cmd.Context(), cfg, refused)
	}}
	s.AddTo(cmd.Flags())
	return cmd
}

func init() { cobra.EnableCommandSorting = false } // List the most frequently used commands first.

// usageError is an error in the command line itself.
type usageError struct{ error }

func newUsageError(cmd *cobra.Command, err error) error {
	return usageError{fmt.Errorf("%w; see %s --help", err, cmd.CommandPath())}
}

// exitStatus returns the exit status for err: 80 for a usage error, after which nothing was done, and 1 for any other
// error.
func exitStatus(err error) int {
	switch {
	case err == nil:
		return 0
	case errors.As(err, new(usageError)):
		return 80
	}
	return 1
}

// configureCommand sets up argument validation and shell completion for cmd and its subcommands, based on their usage
// lines.
func configureCommand(cmd *cobra.Command) {
	cmd.Flags().SortFlags = false
	cmd.SuggestionsMinimumDistance = 2
	cmd.Args = validateArgs
	registerCompletion(cmd)
	if cmd.RunE == nil { // Without RunE, cobra would show the help and succeed for an unknown subcommand.
		cmd.RunE = func(*cobra.Command, []string) error { return nil }
	}
	for _, sub := range cmd.Commands() {
		configureCommand(sub)
	}
}

// validateArgs checks args against the usage line of cmd. In that line, HOST is required, [FILE] is optional, and ...
// allows any number of arguments.
func validateArgs(cmd *cobra.Command, args []string) error {
	names := strings.Fields(cmd.Use)[1:]
	switch {
	case len(args) > 0 && cmd.HasSubCommands():
		if similar := suggestions(cmd, args[0]); len(similar) > 0 {
			return usageError{fmt.Errorf("unknown command %q; did you mean %s?", args[0], strings.Join(similar, " or "))}
		}
		return newUsageError(cmd, fmt.Errorf("unknown command %q", args[0]))
	case len(args) < len(names) && names[len(args)] == "COMMAND":
		cmd.Help()
		return usageError{errors.New("a command is required")}
	case len(args) < len(names) && !strings.HasPrefix(names[len(args)], "["):
		return newUsageError(cmd, fmt.Errorf("missing argument %s", names[len(args)]))
	case len(args) > len(names) && !strings.HasSuffix(cmd.Use, "..."):
		return newUsageError(cmd, fmt.Errorf("unexpected argument %q", args[len(names)]))
	}
	return nil
}

// destructive are the commands that delete or replace something. They are never suggested for a mistyped command.
var destructive = []string{"rm", "forget", "leave", "reset", "uninstall", "recover", "restore", "adopt", "rotate", "promote"}

func suggestions(cmd *cobra.Command, typed string) []string {
	return slices.DeleteFunc(cmd.SuggestionsFor(typed), func(name string) bool { return slices.Contains(destructive, name) })
}

// toggle defines a boolean flag whose value is optional. It accepts the same spellings of on and off as the plugin's
// settings.
func toggle(flags *pflag.FlagSet, to *bool, name, help string) {
	flags.BoolFunc(name, help, func(text string) error {
		word, ok := choice.Of(text, "off", "on")
		if *to = word == "on"; !ok {
			return errors.New("must be on or off")
		}
		return nil
	})
}

func helpCommand() *cobra.Command {
	return &cobra.Command{
		Use: "help [COMMAND]...", Short: "Show help for a command", Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			about, rest, err := cmd.Root().Find(args)
			if err == nil && len(rest) > 0 {
				err = validateArgs(about, rest)
			}
			if err != nil {
				return err
			}
			return about.Help()
		},
	}
}

// help prints the help text of cmd.
func help(cmd *cobra.Command) {
	w := cmd.OutOrStdout()
	about := cmd.Long
	if about == "" {
		about = cmd.Short + "."
	}
	fmt.Fprintf(w, "Usage: %s\n\n", cmd.UseLine())
	for line := range strings.SplitSeq(about, "\n") {
		if !strings.HasPrefix(line, " ") { // Indented lines are commands, which must not be wrapped.
			line = strings.Join(wrapLines(strings.Fields(line), " ", width(w)), "\n")
		}
		fmt.Fprintln(w, line)
	}
	if cmd.Example != "" {
		fmt.Fprintf(w, "\nExample:\n  %s\n", cmd.Example)
	}
	if cmd.HasAvailableSubCommands() {
		fmt.Fprint(w, "\nCommands:\n")
		t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
		listCommands(t, "  ", cmd)
		t.Flush()
	}
	if cmd.HasAvailableLocalFlags() {
		fmt.Fprintf(w, "\nFlags:\n%s", cmd.LocalFlags().FlagUsagesWrapped(width(w)))
	}
	if cmd.HasAvailableInheritedFlags() {
		fmt.Fprintf(w, "\nGlobal flags:\n%s", cmd.InheritedFlags().FlagUsagesWrapped(width(w)))
	}
}

// width returns the width of the terminal, or 80 if w is not a terminal.
func width(w io.Writer) int {
	if f, ok := w.(*os.File); ok {
		if size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil && size.Col > 0 {
			return int(size.Col)
		}
	}
	return 80
}

// listCommands prints all subcommands of cmd recursively, each with its arguments and summary.
func listCommands(w io.Writer, path string, cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		if sub.Hidden {
			continue
		}
		if !strings.HasSuffix(sub.Use, " COMMAND") {
			fmt.Fprintf(w, "%s%s\t%s\n", path, strings.TrimSuffix(sub.Use, " [COMMAND]"), sub.Short)
		}
		listCommands(w, path+sub.Name()+" ", sub)
	}
}

// dockerName is the program's file name as a Docker CLI plugin (docker/cli, cli-plugins/manager).
const dockerName = "docker-isthmus"

// calledAs returns the name under which the user invoked the program, and the remaining arguments. The Docker CLI
// passes its whole command line to a plugin: its own flags, possibly help or __complete, and then "isthmus".
func calledAs(argv []string) (string, []string) {
	if filepath.Base(argv[0]) != dockerName {
		return "isthmus", argv[1:]
	}
	flags := pflag.NewFlagSet("docker", pflag.ContinueOnError)
	flags.SetInterspersed(false)
	for name, short := range map[string]string{
		"config": "", "context": "c", "host": "H", "log-level": "l", "tlscacert": "", "tlscert": "", "tlskey": "",
	} {
		flags.StringP(name, short, "", "")
	}
	for name, short := range map[string]string{"debug": "D", "help": "h", "tls": "", "tlsverify": ""} {
		flags.BoolP(name, short, false, "")
	}
	args := argv[1:]
	if flags.Parse(args) == nil {
		args = flags.Args()
	}
	if i := slices.Index(args[:min(2, len(args))], "isthmus"); i >= 0 {
		args = slices.Delete(slices.Clone(args), i, i+1)
	}
	if help, _ := flags.GetBool("help"); help {
		args = append(args, "--help")
	}
	return "docker isthmus", args
}

// metadataCommand returns the command through which the Docker CLI discovers this program as a CLI plugin.
func metadataCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use: "docker-cli-plugin-metadata", Short: "Print the plugin metadata for the Docker CLI", Hidden: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return json.NewEncoder(cmd.OutOrStdout()).Encode(map[string]string{
				"SchemaVersion": "0.1.0", "Vendor": "isthmus", "Version": c.Version,
				"ShortDescription": cmd.Root().Short, "URL": "https://github.com/isthmus-net/isthmus",
			})
		},
	}
}

// versionCommand returns the version command, which works even if the plugin is not running.
func versionCommand(c *console) *cobra.Command {
	show := func(cmd *cobra.Command, _ []string) error {
		v := struct {
			Command string `json:"command"`
			Plugin  string `json:"plugin,omitempty"`
		}{Command: c.Version}
		if s, err := get[report.Status](cmd.Context(), c, "status"); err == nil {
			v.Plugin = s.Version
		}
		return c.show(cmd, v, func(w io.Writer) {
			fmt.Fprintf(w, "isthmus %s\n", v.Command)
			if v.Plugin != "" && v.Plugin != v.Command {
				fmt.Fprintf(w, "plugin  %s\n", v.Plugin)
			}
		})
	}
	return &cobra.Command{Use: "version", Short: "Show the versions of this command and the plugin", Example: "isthmus version", RunE: show}
}

// licenses contains the license of every module in the program. Run "make licenses" to regenerate it.
//
//go:embed licenses.txt
var licenses string

func licensesCommand(c *console) *cobra.Command {
	return &cobra.Command{Use: "licenses", Short: "Show the licenses of isthmus and its dependencies", Example: "isthmus licenses | less", RunE: func(cmd *cobra.Command, _ []string) error {
		return c.show(cmd, licenses, func(w io.Writer) { io.WriteString(w, licenses) })
	}}
}

// completionCommand returns the command that prints a shell completion script. The script calls isthmus __complete.
func completionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "completion SHELL", Short: "Print a completion script for bash, zsh or fish", Example: "source <(isthmus completion bash)", ValidArgs: []string{"bash", "zsh", "fish"},
		Long: "Print a completion script for bash, zsh or fish.\nTo enable it in the current shell: source <(isthmus completion bash)",
		RunE: func(cmd *cobra.Command, args []string) error {
			root, out := cmd.Root(), cmd.OutOrStdout()
			switch args[0] {
			case "bash":
				return root.GenBashCompletionV2(out, true)
			case "zsh":
				return root.GenZshCompletion(out)
			case "fish":
				return root.GenFishCompletion(out, true)
			}
			return newUsageError(cmd, fmt.Errorf("unsupported shell %q; use bash, zsh or fish", args[0]))
		},
	}
}

// registerCompletion derives the completion of arguments and flag values from the placeholders in the usage text of
// cmd.
func registerCompletion(cmd *cobra.Command) {
	if cmd.ValidArgsFunction == nil && len(cmd.ValidArgs) == 0 {
		cmd.ValidArgsFunction = func(_ *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
			if names := strings.Fields(cmd.Use)[1:]; len(args) < len(names) {
				return valuesOf(strings.Trim(names[len(args)], "[]"))
			}
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
	}
	complete := func(f *pflag.Flag) {
		placeholder, _ := pflag.UnquoteUsage(f)
		cmd.RegisterFlagCompletionFunc(f.Name, func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
			return valuesOf(placeholder)
		})
	}
	cmd.Flags().VisitAll(complete)
	cmd.PersistentFlags().VisitAll(complete)
}

// valuesOf returns the completions for a placeholder. For a placeholder such as off|ADDRESS, these are the lower-case
// alternatives. For FILE and DIR, the shell completes paths.
func valuesOf(placeholder string) ([]string, cobra.ShellCompDirective) {
	switch placeholder {
	case "FILE":
		return nil, cobra.ShellCompDirectiveDefault
	case "DIR":
		return nil, cobra.ShellCompDirectiveFilterDirs
	}
	var words []string
	for word := range strings.SplitSeq(placeholder, "|") {
		if word == strings.ToLower(word) {
			words = append(words, word)
		}
	}
	return words, cobra.ShellCompDirectiveNoFileComp
}

// fromPlugin returns a function that completes an argument from the plugin's report called name. It offers no
// completions if the plugin is not running or takes more than a second.
func fromPlugin[T any](c *console, name string, choices func(T) []string) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), time.Second)
		defer cancel()
		v, err := get[T](ctx, c, name)
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}

		isUnprintable := func(name string) bool { return escape(name) != name }

		return slices.DeleteFunc(choices(v), isUnprintable), cobra.ShellCompDirectiveNoFileComp
	}
}

// otherHosts returns the names of the hosts that node rm can remove.
func otherHosts(s report.Status) []string {
	var names []string
	for _, m := range s.Members {
		if m.Info.Name != s.Name {
			names = append(names, m.Info.Name)
		}
	}
	return names
}

// heldSubnets returns the subnets in which this host holds an address block.
func heldSubnets(pools []report.Pool) []string {
	var subnets []string
	for _, p := range pools {
		if slices.ContainsFunc(p.Blocks, func(b report.Block) bool { return b.Here }) {
			subnets = append(subnets, p.Pool.Prefix.String())
		}
	}
	return subnets
}
