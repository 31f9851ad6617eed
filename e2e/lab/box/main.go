// Command box is the tool that the lab installs on its hosts and in its containers. It boots hosts, acts as a client
// and a server for every kind of test traffic, measures performance, and records kernel changes. Most commands print
// their results as JSON, one object per line. The exit status is 0 on success.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/e2e/lab/boot"
	"github.com/isthmus-net/isthmus/e2e/lab/program"
)

// The default ports of box serve.
const (
	echoPort = 7000
	sinkPort = 7001
	httpPort = 80
)

func main() {
	boot.Main(os.Args[1:])
	program.Run(program.Group("box", "Traffic generator, server and measurement tool for lab hosts and containers",
		command("serve", "Run TCP and UDP echo servers, a TCP sink and an HTTP server", new(server)),
		command("tcp ADDR", "Send data to a TCP echo server and verify the reply", new(tcp)),
		command("udp ADDR", "Send datagrams to a UDP echo server and count the replies", new(udp)),
		command("get URL", "Fetch from an HTTP server", new(getter)),
		command("lookup NAME...", "Resolve names or addresses with the resolver in /etc/resolv.conf", new(resolver)),
		command("query NAME...", "Query the resolver for records of any type, over UDP or TCP", new(query)),
		command("ask NAME", "Measure the latency and throughput of the resolver", new(dnsBenchmark)),
		command("dns", "Run a DNS server that answers for every name", new(nameServer)),
		command("recv [GROUP]", "Print each datagram that arrives on a port, optionally after joining a multicast group", new(receiver)),
		command("send ADDR PAYLOAD", "Send datagrams to an address, a broadcast address or a multicast group", new(sender)),
		command("meet NAME [ADDR]...", "Exchange packets with other box meet processes until the input is closed, and print what arrives", new(meeting)),
		command("stream ADDR", "Send a numbered stream to an echo server, and report loss, duplicates and gaps at the end", new(stream)),
		program.Command("identify", "Run TCP and UDP servers that reply with the host name and the client's address", identify),
		program.Command("try PROTOCOL/ADDR...", "Contact identify servers concurrently, and print the replies", try),
		command("flows JSON", "Keep traffic to identify servers running, and print every disruption", new(flows)),
		program.Command("routes NAME...", "List the containers repeatedly as a reader of labels, and print whether one of the names is missing", watchRoutes),
		command("throughput ADDR", "Measure TCP throughput to the sink of serve", new(throughput)),
		command("connections ADDR", "Measure TCP connections per second to the echo server", new(connections)),
		command("datagrams ADDR", "Measure small datagrams per second returned by the echo server", new(datagrams)),
		command("rr ADDR", "Measure TCP request-response latency to the echo server", new(rr)),
		command("frame IFACE", "Send one Ethernet frame", new(frame)),
		command("spray FILE", "Send labeled packets of various kinds to the targets in a JSON file", new(spray)),
		command("sniff", "Print the labels of arriving spray packets, one per line", new(sniffer)),
		command("ra IFACE PREFIX", "Send one IPv6 router advertisement with a prefix for SLAAC", new(advertisement)),
		program.Command("fill-conntrack SECONDS", "Fill the connection tracking table with entries that last for that time", fillConntrack),
		program.Command("flush-conntrack", "Delete all connection tracking entries", flushConntrack),
		program.Command("programs", "Print the BPF programs that are attached to interfaces", programs),
		program.Command("bystander LINK...", "Attach pass-through BPF programs to interfaces until the input is closed", bystander),
		program.Command("record", "Print every change to interfaces and forwarding entries with a timestamp", record),
		program.Command("idle", "Print each occasion on which this process had to wait for a CPU or the disk", idle)))
}

func command(use, short string, a interface {
	options(*pflag.FlagSet)
	run(context.Context, []string) error
}) *cobra.Command {
	cmd := program.Command(use, short, a.run)
	a.options(cmd.Flags())
	return cmd
}

// report prints one line of JSON with a single write.
func report(v any) { json.NewEncoder(os.Stdout).Encode(v) }

type getter struct{ timeout time.Duration }

func (g *getter) options(flags *pflag.FlagSet) {
	flags.DurationVar(&g.timeout, "timeout", 3*time.Second, "Timeout for the whole request.")
}

// run prints the response body unchanged.
func (g *getter) run(ctx context.Context, args []string) error {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, args[0], nil)
	if err != nil {
		return err
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("get %s: %s", args[0], res.Status)
	}
	_, err = io.Copy(os.Stdout, res.Body)
	return err
}

// bystander simulates a third-party tool. It attaches pass-through tcx programs before and after the existing programs
// of the interfaces, prints how many it attached (0 if the kernel lacks tcx), and detaches them when its input is
// closed.
func bystander(_ context.Context, links []string) error {
	const next = -1 // TCX_NEXT
	attached := 0
	for _, anchor := range []link.Anchor{link.Head(), link.Tail()} {
		program, err := ebpf.NewProgram(&ebpf.ProgramSpec{
			Name: "bystander", Type: ebpf.SchedCLS, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, next), asm.Return()},
		})
		if err != nil {
			return err
		}
		defer program.Close()
		for _, name := range links {
			l, err := net.InterfaceByName(name)
			if err != nil {
				return fmt.Errorf("find %s: %w", name, err)
			}
			for _, at := range []ebpf.AttachType{ebpf.AttachTCXIngress, ebpf.AttachTCXEgress} {
				held, err := link.AttachTCX(link.TCXOptions{Interface: l.Index, Program: program, Attach: at, Anchor: anchor})
				if errors.Is(err, ebpf.ErrNotSupported) {
					continue
				}
				if err != nil {
					return fmt.Errorf("attach to %s: %w", name, err)
				}
				defer held.Close()
				attached++
			}
		}
	}
	report(attached)
	_, err := io.Copy(io.Discard, os.Stdin)
	return err
}

// programs prints the tcx programs of all interfaces, one per line.
func programs(context.Context, []string) error {
	links, err := net.Interfaces()
	if err != nil {
		return err
	}
	for _, l := range links {
		for way, at := range map[string]ebpf.AttachType{"in": ebpf.AttachTCXIngress, "out": ebpf.AttachTCXEgress} {
			found, err := link.QueryPrograms(link.QueryOptions{Target: l.Index, Attach: at})
			if errors.Is(err, unix.EINVAL) || errors.Is(err, ebpf.ErrNotSupported) {
				return nil // older kernels lack tcx
			}
			if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENODEV) {
				continue
			}
			if err != nil {
				return err
			}
			for _, p := range found.Programs {
				program, err := ebpf.NewProgramFromID(p.ID)
				if err != nil {
					return err
				}
				info, err := program.Info()
				program.Close()
				if err != nil {
					return err
				}
				fmt.Println("program", l.Name, way, info.Name)
			}
		}
	}
	return nil
}

const (
	idleTick = 10 * time.Millisecond
	diskTick = 200 * time.Millisecond
)

// idle prints {"ready":true} and then repeatedly sleeps and writes to the disk. Whenever a wakeup or a write is late,
// it prints the time and the delay.
func idle(ctx context.Context, _ []string) error {
	f, err := os.CreateTemp("", "idle")
	if err != nil {
		return fmt.Errorf("measure the disk: %w", err)
	}
	defer f.Close()
	if err := os.Remove(f.Name()); err != nil {
		return fmt.Errorf("measure the disk: %w", err)
	}
	report(map[string]any{"ready": true})
	late := func(begun time.Time, usual time.Duration) {
		if late := time.Since(begun) - usual; late > usual/2 {
			report(map[string]any{"at": time.Now().UnixNano(), "late": late.Nanoseconds()})
		}
	}
	written := make(chan error, 1)
	go func() {
		for ctx.Err() == nil {
			begun := time.Now()
			if _, err := f.WriteAt([]byte{1}, 0); err != nil {
				written <- err
				return
			}
			if err := f.Sync(); err != nil {
				written <- err
				return
			}
			late(begun, diskTick)
			time.Sleep(diskTick)
		}
		written <- nil
	}()
	for ctx.Err() == nil {
		begun := time.Now()
		time.Sleep(idleTick)
		late(begun, idleTick)
	}
	return <-written
}

// change is a kernel notification about an interface, or about an FDB entry that points to a remote host.
type change struct {
	At   int64      `json:"at"`   // when the notification was read, in Unix nanoseconds
	What string     `json:"what"` // link or fdb
	Gone bool       `json:"gone,omitempty"`
	MAC  string     `json:"mac"`
	Name string     `json:"name,omitempty"` // interface name
	Dst  netip.Addr `json:"dst,omitzero"`   // remote host of an FDB entry
}

// recordBuffer is the size of the socket buffer that holds notifications while this process waits for a CPU.
const recordBuffer = 64 << 20

// record prints {"ready":true} once it has subscribed, and then every change until ctx is canceled. It fails if a
// notification is lost.
func record(ctx context.Context, _ []string) error {
	s, err := nl.Subscribe(unix.NETLINK_ROUTE, unix.RTNLGRP_LINK, unix.RTNLGRP_NEIGH)
	if err != nil {
		return fmt.Errorf("record changes: %w", err)
	}
	defer context.AfterFunc(ctx, s.Close)()
	if err := s.SetReceiveBufferSize(recordBuffer, true); err != nil {
		return fmt.Errorf("record changes: %w", err)
	}
	report(map[string]any{"ready": true})
	for {
		msgs, _, err := s.Receive()
		switch {
		case ctx.Err() != nil, errors.Is(err, os.ErrClosed):
			return nil
		case errors.Is(err, unix.EINTR):
			continue
		case errors.Is(err, unix.ENOBUFS):
			return errors.New("record changes: some notifications were lost because the receive buffer overflowed")
		case err != nil:
			return fmt.Errorf("record changes: %w", err)
		}
		at := time.Now().UnixNano()
		for _, m := range msgs {
			c, err := changeOf(unix.NlMsghdr(m.Header), m.Data)
			if err != nil {
				return fmt.Errorf("record changes: %w", err)
			}
			if c.At = at; c.What != "" {
				report(c)
			}
		}
	}
}

// changeOf parses a notification. What is empty if the notification is irrelevant.
func changeOf(h unix.NlMsghdr, data []byte) (change, error) {
	switch h.Type {
	case unix.RTM_NEWLINK, unix.RTM_DELLINK:
		l, err := netlink.LinkDeserialize(&h, data)
		if err != nil {
			return change{}, err
		}
		a := l.Attrs()
		return change{What: "link", Gone: h.Type == unix.RTM_DELLINK, MAC: a.HardwareAddr.String(), Name: a.Name}, nil
	case unix.RTM_NEWNEIGH, unix.RTM_DELNEIGH:
		n, err := netlink.NeighDeserialize(data)
		if err != nil || n.Family != unix.AF_BRIDGE || n.IP == nil {
			return change{}, err
		}
		return change{What: "fdb", Gone: h.Type == unix.RTM_DELNEIGH, MAC: n.HardwareAddr.String(), Dst: unmapped(n.IP)}, nil
	}
	return change{}, nil
}

func unmapped(ip net.IP) netip.Addr {
	a, _ := netip.AddrFromSlice(ip)
	return a.Unmap()
}
