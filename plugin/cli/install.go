package cli

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Where Docker's command line looks for its plugins, after the directory of each user (docker/cli, cli-plugins/manager).
var dockerPluginDirs = []string{
	"/usr/local/lib/docker/cli-plugins", "/usr/local/libexec/docker/cli-plugins", "/usr/lib/docker/cli-plugins", "/usr/libexec/docker/cli-plugins",
}

// commandDir is where install links the command.
const commandDir = "/usr/local/bin"

func installCommand(c *console) *cobra.Command {
	return &cobra.Command{
		Use: "install", Short: "Add isthmus to root's PATH and to the Docker CLI", Example: "/run/docker/isthmus install",
		Long: "Create links to this program so that root can run it as isthmus and as docker isthmus.\n" +
			"The managed plugin's program is at /run/docker/isthmus. The links keep working after an upgrade.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if os.Geteuid() != 0 {
				return errors.New("install: only root can use isthmus; run the command as root or with sudo")
			}
			program, err := os.Executable()
			if err != nil {
				return fmt.Errorf("find this program: %w", err)
			}
			dir, err := rootsDockerPlugins()
			if err != nil {
				return fmt.Errorf("find the Docker CLI plugin directory: %w", err)
			}
			i := installation{Program: program}
			if err := i.install(commandDir, append([]string{dir}, dockerPluginDirs...)); err != nil {
				return fmt.Errorf("install: %w", err)
			}
			return errors.Join(c.show(cmd, i, i.render), i.found())
		},
	}
}

// rootsDockerPlugins is root's own directory. Others could not run a program below /var/lib/docker, and their docker would
// warn of it if it were in a directory for all.
func rootsDockerPlugins() (string, error) {
	if dir := os.Getenv("DOCKER_CONFIG"); dir != "" {
		return filepath.Join(dir, "cli-plugins"), nil
	}
	return rootsDefaultPlugins()
}

func rootsDefaultPlugins() (string, error) {
	root, err := user.LookupId("0") // not $HOME, which sudo may leave as it was
	if err != nil {
		return "", err
	}
	return filepath.Join(root.HomeDir, ".docker", "cli-plugins"), nil
}

// installation says by which files the program is found.
type installation struct {
	Program string `json:"program"`
	Command string `json:"command"`
	Docker  string `json:"docker"`
}

// install makes a link in bin unless the PATH has the program already, and one in the first of dockerDirs unless one of
// them has it.
func (i *installation) install(bin string, dockerDirs []string) error {
	if i.Command, _ = exec.LookPath("isthmus"); !same(i.Command, i.Program) {
		i.Command = filepath.Join(bin, "isthmus")
		if err := link(i.Program, i.Command); err != nil {
			return err
		}
	}
	for _, dir := range dockerDirs {
		if i.Docker = filepath.Join(dir, dockerName); same(i.Docker, i.Program) {
			return nil
		}
	}
	i.Docker = filepath.Join(dockerDirs[0], dockerName)
	return link(i.Program, i.Docker)
}

func (i *installation) render(w io.Writer) {
	fmt.Fprintf(w, "Installed for root:\n  isthmus         %s\n  docker isthmus  %s\n", i.Command, i.Docker)
}

// found says why a shell would not find the command.
func (i *installation) found() error {
	switch found, _ := exec.LookPath("isthmus"); {
	case found == "":
		return fmt.Errorf("%s is not on root's PATH; add it to PATH, or run %s", filepath.Dir(i.Command), i.Command)
	case !same(found, i.Program):
		return fmt.Errorf("a different isthmus comes first on PATH; remove %s", found)
	}
	return nil
}

func same(a, b string) bool {
	first, err := os.Stat(a)
	if err != nil {
		return false
	}
	second, err := os.Stat(b)
	return err == nil && os.SameFile(first, second)
}

// managedProgram is the program of a managed plugin, perhaps of a former one.
var managedProgram = regexp.MustCompile(`/plugins/[0-9a-f]{64}/rootfs/isthmus$`)

// link makes a link, also in the place of one to a managed plugin or to nothing.
func link(to, path string) error {
	was, err := os.Readlink(path)
	if _, gone := os.Stat(path); err == nil && (managedProgram.MatchString(was) || errors.Is(gone, os.ErrNotExist)) {
		err = os.Remove(path)
	} else if err = os.MkdirAll(filepath.Dir(path), 0o755); err == nil {
		if _, err := os.Lstat(path); err == nil {
			return fmt.Errorf("%s already exists and is not a link to a managed plugin; move it away and try again", path)
		}
	}
	if err != nil {
		return err
	}
	return os.Symlink(to, path)
}

// invitation is what another host needs to join the cluster.
type invitation struct {
	Plugin    string   `json:"plugin,omitempty"` // its name; empty: hosts run the service of the package
	Reference string   `json:"reference,omitempty"`
	KeyFile   string   `json:"keyFile,omitempty"` // empty: the cluster has no key
	Settings  []string `json:"settings"`

	Cluster cluster.ID     `json:"cluster,omitempty"` // empty: it is founded with the first network
	Inviter netip.AddrPort `json:"inviter"`
}

func inviteCommand(c *console) *cobra.Command {
	var keyOnly bool
	cmd := &cobra.Command{
		Use: "invite", Short: "Add another host to the cluster", Example: "isthmus invite | ssh root@host2 sh",
		Long: "Add another host to this host's cluster:\n\n    isthmus invite | ssh root@HOST sh\n\n" +
			"In a terminal, the command prints instructions for joining by hand. Otherwise it prints a script that contains the cluster key, so do not save the output.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			plugin, err := Connect(cmd.Context(), c.socket)
			if err != nil {
				return err
			}
			var secret report.Key
			if err := plugin.Get(cmd.Context(), "key", &secret); err != nil {
				return err
			}
			if strings.ContainsAny(secret.Key, "\x00\ufffd") { // JSON has the second one for bytes that are no text
				return errors.New("invite a host: the cluster key was read from a UTF-16 file by an earlier release and cannot be copied; " +
					"save the key file as plain text, copy it to all hosts, and restart their plugins")
			}
			out := cmd.OutOrStdout()
			if keyOnly {
				if secret.Key == "" {
					return errors.New("print the key: this cluster has no key")
				}
				_, err := fmt.Fprintln(out, secret.Key)
				return err
			}
			in, err := invite(cmd.Context(), plugin, secret.Key != "")
			if err != nil {
				return fmt.Errorf("invite a host: %w", err)
			}
			if c.json || isTerminal(out) {
				return c.show(cmd, in, func(w io.Writer) { in.explain(w, cmd.CommandPath()) })
			}
			_, err = io.WriteString(out, in.script(secret.Key))
			return err
		},
	}
	toggle(cmd.Flags(), &keyOnly, "key", "Print only the cluster key.")
	return cmd
}

// invite asks the plugin where its cluster is, and the engine where the plugin is from.
func invite(ctx context.Context, plugin *Client, encrypted bool) (invitation, error) {
	var s report.Status
	if err := plugin.Get(ctx, "status", &s); err != nil {
		return invitation{}, err
	}
	if !s.Ready {
		return invitation{}, errors.New("isthmus is not ready; run isthmus status to see why")
	}
	in := invitation{Settings: sharedSettings(s), Cluster: s.Cluster, Inviter: s.Address}
	if encrypted {
		in.KeyFile = "/etc/isthmus/key"
	}
	if managed, _ := filepath.Match(managedSockets, plugin.socket); !managed {
		return in, nil
	}
	p, err := engine.New(engineSocket()).Plugin(ctx, filepath.Base(filepath.Dir(plugin.socket)))
	if err != nil {
		return in, fmt.Errorf("look up the plugin's image reference: %w", err)
	}
	in.Plugin, in.Reference = strings.TrimSuffix(p.Name, ":latest"), p.Reference
	if !p.Pulled() {
		return in, errors.New("the plugin was built on this host, so other hosts cannot install it; push it to a registry, and install it from there on all hosts")
	}
	if encrypted {
		var setting string
		setting, in.KeyFile = keySetting(p)
		in.Settings = append([]string{setting + "=" + in.KeyFile}, in.Settings...)
	}
	return in, nil
}

// keySetting says how another host gives its key to the same plugin: in the same file, if a setting can name that.
func keySetting(p engine.Plugin) (setting, file string) {
	file, known := p.Setting("KEY_FILE")
	for _, m := range p.Config.Mounts {
		if m.Name == "key" && file == "" {
			file = m.Source
		}
	}
	if !strings.HasPrefix(file, "/etc/") {
		file = "/etc/isthmus.key"
	}
	if !known { // an earlier release
		return "key.source", file
	}
	return "KEY_FILE", file
}

// engineSocket is where this host's engine listens.
func engineSocket() string {
	if socket, ok := strings.CutPrefix(os.Getenv("DOCKER_HOST"), "unix://"); ok {
		return socket
	}
	return "/var/run/docker.sock"
}

// sharedSettings are those that all hosts of a cluster have in common. JOIN names up to three hosts, this one first, and
// voters before others.
func sharedSettings(s report.Status) []string {
	voters := map[cluster.HostID]bool{}
	for _, v := range s.Ledger.Voters {
		voters[cluster.HostID(v.ID)] = true
	}
	members := slices.Clone(s.Members)
	rank := func(m cluster.Member) int {
		switch {
		case m.ID == s.Host:
			return 0
		case voters[m.ID]:
			return 1
		}
		return 2
	}
	slices.SortStableFunc(members, func(a, b cluster.Member) int { return cmp.Compare(rank(a), rank(b)) })
	var join []string
	for _, m := range members {
		at := m.Address.Addr().String()
		if m.Address.Port() != s.Address.Port() {
			at = m.Address.String()
		}
		if m.State == cluster.Alive && len(join) < 3 {
			join = append(join, at)
		}
	}
	out := []string{"JOIN=" + strings.Join(join, ",")}
	if port := s.Address.Port(); port != 7950 { // the defaults need no setting
		out = append(out, fmt.Sprintf("GOSSIP_PORT=%d", port))
	}
	if s.VXLANPort != 8475 {
		out = append(out, fmt.Sprintf("VXLAN_PORT=%d", s.VXLANPort))
	}
	if s.EncryptsNew { // or the new host would create networks in the clear
		out = append(out, "ENCRYPT=on")
	}
	return out
}

// explain says what to type.
func (in invitation) explain(w io.Writer, command string) {
	fmt.Fprintf(w, "If you can log in to the other host as root with ssh, run this command here:\n\n    %s | ssh root@HOST sh\n\n", command)
	if in.Plugin != "" {
		fmt.Fprint(w, "The commands below install the managed plugin. Do not run them on a host that has the package or the binary.\n")
	}
	fmt.Fprint(w, "Or run these commands on that host, as root:\n\n")
	if in.KeyFile != "" {
		fmt.Fprintf(w, "    (umask 077; cat >%s)    # paste the output of %s --key from this host, then press Enter and Ctrl+D\n", quote(in.KeyFile), command)
	}
	var settings []string
	for _, s := range in.Settings {
		settings = append(settings, quote(s))
	}
	if in.Plugin != "" {
		fmt.Fprintf(w, "    docker plugin install --alias %s %s %s\n    /run/docker/isthmus install\n", in.Plugin, in.Reference, strings.Join(settings, " "))
		return
	}
	fmt.Fprintf(w, "    printf '\\n%%s\\n' %s >>/etc/isthmus/isthmus.conf\n    systemctl enable isthmus\n    systemctl restart isthmus\n", strings.Join(settings, " "))
}

//go:embed join.sh
var joinScript string

// script has a host join that runs it. Neither a history of commands nor a list of processes gets to see the key.
func (in invitation) script(key string) string {
	release := in.Reference
	for _, machine := range []string{"-arm64", "-armv7"} {
		release = strings.TrimSuffix(release, machine)
	}
	var b strings.Builder
	for _, v := range [][2]string{
		{"plugin", in.Plugin}, {"file", in.KeyFile}, {"key", key}, {"machine", machine()},
		{"cluster", string(in.Cluster)}, {"inviter", in.Inviter.String()},
		{"reference", in.Reference}, {"amd64", release}, {"arm64", release + "-arm64"}, {"armv7", release + "-armv7"},
	} {
		fmt.Fprintf(&b, "%s=%s\n", v[0], quote(v[1]))
	}
	b.WriteString("set --")
	for _, s := range in.Settings {
		b.WriteString(" " + quote(s))
	}
	return b.String() + "\n" + joinScript
}

// quote makes one word of a shell.
func quote(s string) string {
	if strings.Trim(s, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_./:=,-@%+") == "" && s != "" {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}

// machine is this host's kind of processor, as uname -m says it.
func machine() string {
	var u unix.Utsname
	_ = unix.Uname(&u)
	return unix.ByteSliceToString(u.Machine[:])
}

func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	_, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	return err == nil
}
