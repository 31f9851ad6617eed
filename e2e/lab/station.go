package lab

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
)

// Station is an external device in the LAN, with one interface, eth0, that is connected to the switch. Its methods may
// be called concurrently.
type Station struct {
	Name string
	node *node
	lab  *Lab
}

// stationPattern matches valid station names. A station's switch port has the station's name, and "-" is reserved for
// the additional ports of hosts.
var stationPattern = regexp.MustCompile(`^[a-z][a-z0-9]{0,14}$`)

// Station adds an external device with the given addresses on eth0 and only their connected routes. It exists until the
// lab stops or Station.Remove is called.
func (l *Lab) Station(ctx context.Context, name string, addrs ...netip.Prefix) (*Station, error) {
	if !stationPattern.MatchString(name) || name == "lo" || name == bridge {
		return nil, fmt.Errorf("add station %q: invalid name; use up to 15 characters from a-z and 0-9, starting with a letter", name)
	}
	l.mu.Lock()
	_, taken := l.state.Nodes[name]
	l.mu.Unlock()
	if taken {
		return nil, fmt.Errorf("add station %q: the name is already in use", name)
	}
	s := &Station{Name: name, node: l.node(name), lab: l}
	if err := s.start(ctx, addrs); err != nil {
		return nil, errors.Join(fmt.Errorf("add station: %w", err), s.Remove(context.WithoutCancel(ctx)))
	}
	return s, nil
}

// Cable connects a host directly to a station with a new interface at each end. Both interfaces start down. The host's
// end has a carrier only while the station's end is up.
func (l *Lab) Cable(ctx context.Context, host int, dev string, to *Station, toDev string) error {
	add := l.sw.enter(ctx, []string{"-n"}, []string{
		"ip", "link", "add", dev, "netns", strconv.Itoa(l.Host(host).pid().Pid), "type", "veth", "peer", "name", toDev, "netns", strconv.Itoa(to.node.pid().Pid),
	})
	_, err := l.sw.run(add, add.Args)
	return err
}

// Switch returns the switch as a station, on which commands can see all traffic between the hosts. It must not be
// removed.
func (l *Lab) Switch() *Station { return &Station{Name: l.sw.name, node: l.sw, lab: l} }

// Namespace returns the path of the station's network namespace.
func (s *Station) Namespace() string { return fmt.Sprintf("/proc/%d/ns/net", s.node.pid().Pid) }

func (s *Station) start(ctx context.Context, addrs []netip.Prefix) error {
	if err := s.node.boot(s.lab.toolPath(), s.lab.config.Detached); err != nil {
		return err
	}
	if err := s.lab.saveNode(s.node); err != nil {
		return err
	}
	if err := s.lab.connect(ctx, s.node, s.Name, "eth0", ""); err != nil {
		return err
	}
	lines := []string{"link set lo up", "link set eth0 up"}
	for _, p := range addrs {
		line := fmt.Sprintf("addr add %s dev eth0", p)
		if p.Addr().Is6() {
			line += " nodad"
		}
		lines = append(lines, line)
	}
	return s.node.batch(ctx, lines...)
}

// Command returns a command that runs in the station's network namespace, with the machine's files and programs and the
// box tool. The command exits with the station. Canceling ctx kills the command and its children.
func (s *Station) Command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := s.node.tool(ctx, args...)
	for i, v := range cmd.Env {
		if strings.HasPrefix(v, "PATH=") {
			cmd.Env[i] = v + ":" + filepath.Dir(s.lab.toolPath())
		}
	}
	return cmd
}

// Exec runs a command on the station and returns its standard output. On failure, the error includes the standard error
// output.
func (s *Station) Exec(ctx context.Context, args ...string) (string, error) {
	return s.node.run(s.Command(ctx, args...), args)
}

// Remove kills all processes of the station and disconnects it from the switch.
func (s *Station) Remove(ctx context.Context) error {
	if err := s.node.halt(ctx); err != nil {
		return err
	}
	if err := s.lab.unplug(ctx, s.Name); err != nil {
		return err
	}
	if err := s.lab.deleteNode(s.node); err != nil {
		return err
	}
	return os.RemoveAll(s.node.dir)
}

// markerType is the EtherType of the frame that marks the end of a capture. IEEE 802 reserves it for experiments.
const markerType = "0x88b5"

// Capture is a tcpdump process on a host.
type Capture struct {
	host  *Host
	iface string
	cmd   *exec.Cmd
	end   context.CancelFunc

	mu      sync.Mutex
	packets []string
	marked  chan struct{} // closed when the marker was seen
	done    chan struct{} // closed when tcpdump has exited
}

// Capture records the packets on a host interface that match a pcap-filter(7) expression, until Stop is called. It
// returns once recording has started. The underlay interface is eth0.
func (h *Host) Capture(ctx context.Context, iface, filter string) (*Capture, error) {
	expression := "ether proto " + markerType
	if filter != "" {
		expression += " or (" + filter + ")"
	}
	ctx, end := context.WithCancel(ctx)
	cmd := h.tool(ctx, "tcpdump", "-i", iface, "-nn", "-e", "-v", "-l", "-tt", "--immediate-mode", expression)
	c := &Capture{host: h, iface: iface, cmd: cmd, end: end, marked: make(chan struct{}), done: make(chan struct{})}
	fail := func(err error) (*Capture, error) {
		end()
		return nil, fmt.Errorf("capture on %s of %s: %w", iface, h.Name, err)
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return fail(err)
	}
	stderr, err := cmd.StderrPipe()
	if err != nil {
		return fail(err)
	}
	if err := cmd.Start(); err != nil {
		return fail(err)
	}
	var output strings.Builder
	errLines := bufio.NewScanner(stderr)
	for errLines.Scan() {
		output.WriteString(errLines.Text() + "\n")
		if strings.Contains(errLines.Text(), "listening on") {
			go io.Copy(io.Discard, stderr)
			go c.read(stdout)
			return c, nil
		}
	}
	end()
	return fail(errors.Join(cmd.Wait(), errors.New(output.String())))
}

// read collects the packets from tcpdump's output, in which continuation lines are indented.
func (c *Capture) read(stdout io.Reader) {
	defer close(c.done)
	lines := bufio.NewScanner(stdout)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		text := lines.Text()
		c.mu.Lock()
		switch {
		case text == "": // printed when tcpdump exits
		case strings.Contains(text, "ethertype Unknown ("+markerType+")"):
			select {
			case <-c.marked:
			default:
				close(c.marked)
			}
		case (strings.HasPrefix(text, " ") || strings.HasPrefix(text, "\t")) && len(c.packets) > 0:
			c.packets[len(c.packets)-1] += " " + strings.TrimSpace(text)
		default:
			c.packets = append(c.packets, text)
		}
		c.mu.Unlock()
	}
}

// Packets returns the packets so far, each on one line in the format of tcpdump -nn -e -v.
func (c *Capture) Packets() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.packets)
}

// Stop ends the capture and returns all packets. It sends a marker frame and waits for it, so the result includes every
// packet from before the call.
func (c *Capture) Stop(ctx context.Context) ([]string, error) {
	defer c.end()
	_, err := c.host.run(c.host.tool(ctx, c.host.lab.toolPath(), "frame", c.iface), []string{"box", "frame", c.iface})
	if err == nil {
		select {
		case <-c.marked:
		case <-c.done:
			err = errors.New("tcpdump exited early")
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	syscall.Kill(-c.cmd.Process.Pid, syscall.SIGTERM)
	<-c.done
	c.cmd.Wait()
	if err != nil {
		return nil, fmt.Errorf("stop capture on %s of %s: %w", c.iface, c.host.Name, err)
	}
	// Any packets after the marker arrived after the call.
	return c.Packets(), nil
}
