// Command box is the program that the lab puts on its hosts and into its
// containers: it boots hosts, answers and asks over every kind of traffic,
// measures, and records what the kernel changes. What it saw it prints as JSON, one object a line; it exits with 0
// when all went as asked.
package main

import (
	"context"
	"encoding/json"
	"os"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/isthmus-net/isthmus/e2e/lab/boot"
	"github.com/isthmus-net/isthmus/e2e/lab/program"
)

// The ports of serve.
const (
	echoPort = 7000
	sinkPort = 7001
	httpPort = 80
)

func main() {
	boot.Main(os.Args[1:])
	program.Run(program.Group("box", "What the lab's hosts and containers answer, ask and measure with",
		command("serve", "Answer: TCP and UDP echo, a TCP sink that measures, HTTP", new(server)),
		command("tcp ADDR", "Send bytes to an echo server and compare what returns", new(tcp)),
		command("udp ADDR", "Send datagrams to an echo server and count what returns", new(udp)),
		command("get URL", "Fetch from an HTTP server", new(getter)),
		command("lookup NAME...", "Ask the resolver of /etc/resolv.conf for names, or for those of addresses", new(resolver)),
		command("query NAME...", "Ask that resolver for records of any type, by UDP or TCP", new(query)),
		command("ask NAME", "Measure how fast that resolver answers", new(asker)),
		command("dns", "Be a DNS server that knows all names", new(nameServer)),
		command("recv [GROUP]", "Print each datagram to a port, or to a multicast group there", new(receiver)),
		command("send ADDR PAYLOAD", "Send datagrams to an address, a broadcast address or a multicast group", new(sender)),
		command("meet NAME [ADDR]...", "Talk to others that do the same, until the input ends; print who is heard, and how", new(meeting)),
		command("stream ADDR", "Keep a numbered flow to an echo server; report loss, duplicates and gaps at the end", new(stream)),
		command("throughput ADDR", "Measure TCP throughput to the sink of serve", new(throughput)),
		command("connections ADDR", "Measure how many TCP connections a second the echo of serve takes", new(connections)),
		command("datagrams ADDR", "Measure how many small datagrams a second return from the echo of serve", new(datagrams)),
		command("rr ADDR", "Measure TCP request-response times to the echo of serve", new(rr)),
		command("frame IFACE", "Send one Ethernet frame", new(frame)),
		command("spray FILE", "Send labelled packets by every kind of socket, as a list of aims in JSON says", new(spray)),
		command("sniff", "Print the labels of such packets that arrive, as plain lines", new(sniffer)),
		command("ra IFACE PREFIX", "Send one IPv6 router advertisement, of a prefix for addresses without state", new(advertisement)),
		program.Command("programs", "Print the programs that are attached to links", programs),
		program.Command("bystander LINK...", "Keep programs at links that pass every packet on, until the input ends", bystander),
		program.Command("record", "Print each change of links and forwarding entries with its time, missing none", record),
		program.Command("idle", "Print each time that this process had to wait for a CPU or the disk", idle)))
}

func command(use, short string, a interface {
	options(*pflag.FlagSet)
	run(context.Context, []string) error
}) *cobra.Command {
	cmd := program.Command(use, short, a.run)
	a.options(cmd.Flags())
	return cmd
}

// report prints one line of JSON, in one write.
func report(v any) { json.NewEncoder(os.Stdout).Encode(v) }
