package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// dockerPluginDirs are the system directories that the Docker CLI searches for plugins, after the user's own directory
// (docker/cli, cli-plugins/manager).
var dockerPluginDirs = []string{
	"/usr/local/lib/docker/cli-plugins", "/usr/local/libexec/docker/cli-plugins", "/usr/lib/docker/cli-plugins", "/usr/libexec/docker/cli-plugins",
}

// commandDir is the directory in which install creates the isthmus link.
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
			i := installation{Program: program, Problems: sandboxProblems(cmd.Context(), c)}
			i.addLauncher(launcherDir)
			if err := i.install(commandDir, append([]string{dir}, dockerPluginDirs...)); err != nil {
				if !c.json {
					i.renderProblems(screenOf(cmd.OutOrStdout()))
				}

				return fmt.Errorf("install: %w", err)
			}
			return errors.Join(c.show(cmd, i, i.render), i.checkPath())
		},
	}
}

// rootsDockerPlugins returns root's own Docker CLI plugin directory. A system directory is not suitable, because other
// users cannot execute a program under /var/lib/docker, and their docker command would warn about the unusable plugin.
func rootsDockerPlugins() (string, error) {
	if dir := os.Getenv("DOCKER_CONFIG"); dir != "" {
		return filepath.Join(dir, "cli-plugins"), nil
	}
	return rootsDefaultPlugins()
}

func rootsDefaultPlugins() (string, error) {
	root, err := user.LookupId("0") // Avoid $HOME, which sudo may leave unchanged.
	if err != nil {
		return "", err
	}
	return filepath.Join(root.HomeDir, ".docker", "cli-plugins"), nil
}

// installation contains the path of the program and the paths through which the shell and the Docker CLI find it.
type installation struct {
	Program string `json:"program"`
	Command string `json:"command"`
	Docker  string `json:"docker"`

	Problems []problem.Problem `json:"problems,omitempty"` // the steps that this host still needs

	launcher string // if not empty, Command links to this file instead of Program
}

// addLauncher writes a launcher below dir if the program belongs to a managed plugin. If dir is read-only or noexec, the
// command links to the program itself.
func (i *installation) addLauncher(dir string) {
	if !managedProgram.MatchString(i.Program) {
		return
	}

	if launcher, err := writeLauncher(dir, i.Program); err == nil {
		i.launcher = launcher
	}
}

// install creates both links. One of them is still useful if the directory of the other is read-only.
func (i *installation) install(bin string, dockerDirs []string) error {
	return errors.Join(i.linkCommand(bin), i.linkDockerPlugin(dockerDirs))
}

// linkCommand creates a link in bin unless the program is already on PATH.
func (i *installation) linkCommand(bin string) error {
	own := filepath.Join(bin, "isthmus")
	i.Command, _ = exec.LookPath("isthmus")

	target, _ := os.Readlink(own)
	bypassesLauncher := i.launcher != "" && target == i.Program // as earlier releases install the command
	if !bypassesLauncher && sameFile(i.Command, i.Program) {
		return nil
	}

	i.Command = own

	err := link(cmp.Or(i.launcher, i.Program), own)
	if errors.Is(err, unix.EROFS) {
		return fmt.Errorf("%s is on a read-only file system; run the command as docker isthmus instead", bin)
	}

	return err
}

// linkDockerPlugin creates a link in the first of dockerDirs unless one of those directories already contains the program.
func (i *installation) linkDockerPlugin(dockerDirs []string) error {
	for _, dir := range dockerDirs {
		if i.Docker = filepath.Join(dir, dockerName); sameFile(i.Docker, i.Program) {
			return nil
		}
	}
	i.Docker = filepath.Join(dockerDirs[0], dockerName)
	return link(i.Program, i.Docker)
}

func (i *installation) render(w io.Writer) {
	fmt.Fprintf(w, "Installed for root:\n  isthmus         %s\n  docker isthmus  %s\n", i.Command, i.Docker)
	i.renderProblems(w)
}

func (i *installation) renderProblems(w io.Writer) {
	if len(i.Problems) > 0 {
		fmt.Fprintln(w, "This host needs another step before you start containers:")
		renderProblems(w, i.Problems, nil)
	}
}

// checkPath returns an error if a shell would not find this program under the name isthmus.
func (i *installation) checkPath() error {
	switch found, _ := exec.LookPath("isthmus"); {
	case found == "":
		return fmt.Errorf("%s is not on root's PATH; add it to PATH, or run %s", filepath.Dir(i.Command), i.Command)
	case !sameFile(found, i.Program) && !sameFile(found, i.launcher):
		return fmt.Errorf("a different isthmus comes first on PATH; remove %s", found)
	}
	return nil
}

func sameFile(a, b string) bool {
	first, err := os.Stat(a)
	if err != nil {
		return false
	}
	second, err := os.Stat(b)
	return err == nil && os.SameFile(first, second)
}

// managedProgram matches the path of a managed plugin's executable or launcher, even if the plugin has been removed.
var managedProgram = regexp.MustCompile(`/plugins/[0-9a-f]{64}/rootfs/isthmus$`)

// link creates a symbolic link at path. It replaces an existing link only if that link is dangling or points to a
// managed plugin.
func link(to, path string) error {
	target, err := os.Readlink(path)
	if _, statErr := os.Stat(path); err == nil && (managedProgram.MatchString(target) || errors.Is(statErr, os.ErrNotExist)) {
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
