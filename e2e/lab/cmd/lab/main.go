// Command lab creates and controls Docker hosts on this machine.
package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/lab/program"
	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

func main() {
	root := program.Group("lab", "Run several Docker hosts on this machine, each in its own namespaces, connected by a switch",
		upCommand(),
		program.Command("down", "Stop the hosts and remove their disks", onLab((*lab.Lab).Down)),
		program.Command("list", "List the labs of this machine", list),
		runCommand("exec HOST COMMAND [ARGUMENT]...", "Run a command on a host"),
		runCommand("docker HOST ARGUMENT...", "Run docker on a host", "docker"),
		pushCommand(), rebootCommand(), cutCommand(),
		program.Command("heal", "Restore all connections between hosts", onLab((*lab.Lab).Heal)),
		program.Command("logs HOST", "Print the logs of a host's engine and plugins", logs),
		program.Command("sweep", "Remove the leftovers of labs whose owner has exited", sweep),
		program.Command("fetch ENGINE...", "Build the cached file systems for engines in advance", fetch),
		machineCommand())
	root.PersistentFlags().StringVar(&id, "id", cmp.Or(os.Getenv("ISTHMUS_LAB"), "demo"), "Name of the lab ($ISTHMUS_LAB).")
	program.Run(root)
}

// id is the ID of the lab to operate on.
var id string

func upCommand() *cobra.Command {
	config := lab.Config{Detached: true}
	cmd := program.Command("up", "Start hosts, each with its own Docker Engine; they run until lab down", func(ctx context.Context, _ []string) error {
		return up(ctx, config)
	})
	cmd.Flags().IntVar(&config.Hosts, "hosts", 3, "Number of hosts.")
	cmd.Flags().StringVar(&config.Engine, "engine", "", "Debian release to take Docker Engine from; the default is this machine's docker.io.")
	cmd.Flags().BoolVar(&config.Systemd, "systemd", false, "Boot Debian trixie with systemd as PID 1.")
	cmd.Flags().BoolVar(&config.Hardened, "hardened", false, "Apply the sysctls, mount options and umask of common hardening guides.")
	cmd.Flags().StringVar((*string)(&config.Firewall), "firewall", "", "Deny all traffic that docs/firewall.md does not allow, with ufw, nftables or firewalld.")
	cmd.Flags().StringVar((*string)(&config.Platform), "platform", "", "Simulate the mounts of a platform: private (Alpine), ramdisk (Unraid) or snap (Ubuntu).")
	cmd.Flags().IntVar(&config.MTU, "mtu", 1500, "MTU of the underlay in bytes.")
	cmd.Flags().BoolVar(&config.LXC, "lxc", false, "Run each host as an unprivileged LXC container with nesting, as on Proxmox (needs lxc).")
	cmd.Flags().BoolVar(&config.Segmenting, "segmenting", false, "Segment packets, verify their checksums and merge them again, as physical links do (needs ethtool).")
	cmd.Flags().BoolVar(&config.IPv6Underlay, "ipv6-underlay", false, "Use an IPv6-only underlay.")
	return cmd
}

func up(ctx context.Context, config lab.Config) error {
	begin := time.Now()
	config.ID = id
	config.Progress = func(step string) { fmt.Printf("%6.1fs  %s\n", time.Since(begin).Seconds(), step) }
	l, err := lab.Up(ctx, config)
	if err != nil {
		return err
	}
	fmt.Printf("%6.1fs  lab %s is up\n", time.Since(begin).Seconds(), l.ID())
	for _, h := range l.Hosts() {
		fmt.Printf("         %s  %s\n", h.Name, h.IP())
	}
	return nil
}

// fetch builds file systems that would otherwise take CPU time from running labs.
func fetch(ctx context.Context, engines []string) error {
	for _, engine := range engines {
		if _, err := tree.Engine(ctx, engine, func(step string) { fmt.Println(step) }); err != nil {
			return err
		}
	}

	return nil
}

func onLab(do func(*lab.Lab) error) func(context.Context, []string) error {
	return func(context.Context, []string) error {
		l, err := lab.Attach(id)
		if err != nil {
			return err
		}
		return do(l)
	}
}

func list(context.Context, []string) error {
	labs, err := lab.List()
	if err != nil {
		return err
	}
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "ID\tHOSTS\tENGINE\tSTATE\tSINCE")
	for _, l := range labs {
		state := "owned by a test"
		switch {
		case !l.Live:
			state = "stale (run lab sweep)"
		case !l.Made:
			state = "starting"
		case l.Detached:
			state = "up"
		}
		fmt.Fprintf(w, "%s\t%d\t%s\t%s\t%s\n", l.ID, l.Hosts, cmp.Or(l.Engine, "installed"), state, l.Since.Format(time.DateTime))
	}
	return w.Flush()
}

// host returns a host by its name or number, for example host1 or 1.
func host(name string) (*lab.Lab, *lab.Host, error) {
	l, err := lab.Attach(id)
	if err != nil {
		return nil, nil, err
	}
	var names []string
	for _, h := range l.Hosts() {
		if h.Name == name || h.Name == "host"+name {
			return l, h, nil
		}
		names = append(names, h.Name)
	}
	return nil, nil, fmt.Errorf("find host %q: lab %s has %s", name, id, strings.Join(names, ", "))
}

// runCommand returns a command that runs its remaining arguments on a host. It replaces this process, so that the
// command controls the terminal.
func runCommand(use, short string, before ...string) *cobra.Command {
	cmd := program.Command(use, short, func(ctx context.Context, args []string) error {
		_, h, err := host(args[0])
		if err != nil {
			return err
		}
		if args = args[1:]; args[0] == "--" {
			args = args[1:]
		}
		command := h.Command(ctx, append(before, args...)...)
		if command.Err != nil {
			return command.Err
		}
		return syscall.Exec(command.Path, command.Args, append(command.Env, "TERM="+os.Getenv("TERM")))
	})
	cmd.Flags().SetInterspersed(false)
	return cmd
}

func pushCommand() *cobra.Command {
	var name string
	cmd := program.Command("push DIR", "Push a managed plugin (config.json and rootfs) to the lab's registry, and print its reference", func(ctx context.Context, args []string) error {
		l, err := lab.Attach(id)
		if err != nil {
			return err
		}
		ref, err := l.PushPluginAs(ctx, args[0], name)
		if err == nil {
			fmt.Println(ref)
		}
		return err
	})
	cmd.Flags().StringVar(&name, "name", "isthmus:latest", "Name and tag in the registry.")
	return cmd
}

func rebootCommand() *cobra.Command {
	var engine, noEngine bool
	cmd := program.Command("reboot HOST", "Power-cycle a host, keeping its disk", func(ctx context.Context, args []string) error {
		_, h, err := host(args[0])
		if err != nil {
			return err
		}
		if engine && !noEngine {
			return h.Reboot(ctx)
		}
		return h.Boot(ctx)
	})
	cmd.Flags().BoolVar(&engine, "engine", true, "Start the engine again.")
	cmd.Flags().BoolVar(&noEngine, "no-engine", false, "Do not start the engine.")
	return cmd
}

func cutCommand() *cobra.Command {
	var oneWay bool
	var loss int
	cmd := program.Command("cut HOST HOST", "Drop all frames between two hosts", func(_ context.Context, args []string) error {
		l, from, err := host(args[0])
		if err != nil {
			return err
		}
		_, to, err := host(args[1])
		if err != nil {
			return err
		}
		if oneWay {
			return l.CutOneWay(from.Index, to.Index)
		}
		return l.Loss(from.Index, to.Index, loss)
	})
	cmd.Flags().BoolVar(&oneWay, "one-way", false, "Drop only the frames that the first host sends.")
	cmd.Flags().IntVar(&loss, "loss", 100, "Percentage of frames to drop in both directions.")
	return cmd
}

func logs(_ context.Context, args []string) error {
	_, h, err := host(args[0])
	if err != nil {
		return err
	}
	fmt.Print(h.Logs())
	return nil
}

func sweep(ctx context.Context, _ []string) error {
	swept, err := lab.Sweep(ctx)
	for _, id := range swept {
		fmt.Println("removed", id)
	}
	return err
}
