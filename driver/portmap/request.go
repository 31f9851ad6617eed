package portmap

import (
	"bufio"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
)

// PortMapKey is the option of ProgramExternalConnectivity that says what -p and -P ask for. The
// engine sends JSON of its own types.
const PortMapKey = intent.DockerPrefix + "portmap"

// protocolNames are the protocols that Docker knows, by their numbers in IP.
var protocolNames = map[uint8]string{6: "tcp", 17: "udp", 132: "sctp"}

// Request asks for a port of the host that leads to one of a container.
type Request struct {
	Proto string     // tcp, udp or sctp
	Port  uint16     // of the container
	Host  netip.Addr // of this host; invalid: all of them
	// First and Last bound the host's port. If both are zero, the kernel chooses one.
	First, Last uint16
}

// ParseRequests reads the ports to publish. The engine splits a range of containers' ports into
// single ones, so that HostPortEnd bounds a choice. Requests that repeat count once. Unknown
// fields are ignored, since newer engines may send more.
func ParseRequests(options map[string]any) ([]Request, error) {
	var list []struct {
		Proto       uint8
		Port        uint16
		HostIP      string
		HostPort    uint16
		HostPortEnd uint16
	}
	if err := readOption(options, PortMapKey, &list); err != nil {
		return nil, err
	}
	var out []Request
	for _, p := range list {
		r := Request{Proto: protocolNames[p.Proto], Port: p.Port, First: p.HostPort, Last: max(p.HostPort, p.HostPortEnd)}
		switch {
		case r.Proto == "":
			return nil, fmt.Errorf("read published ports: protocol %d is not tcp (6), udp (17) or sctp (132)", p.Proto)
		case r.Port == 0:
			return nil, fmt.Errorf("read published ports: %s/%d has no container port", r.Proto, p.HostPort)
		case p.HostPortEnd != 0 && p.HostPortEnd < p.HostPort, p.HostPortEnd != 0 && p.HostPort == 0:
			return nil, fmt.Errorf("read published ports: invalid port range %d-%d", p.HostPort, p.HostPortEnd)
		}
		if p.HostIP != "" {
			host, err := netip.ParseAddr(p.HostIP)
			if err != nil || host.Zone() != "" {
				return nil, fmt.Errorf("read published ports: invalid host address %q", p.HostIP)
			}
			// -p 0.0.0.0:80:80 is for IPv4, and -p 80:80 for both.
			r.Host = host.Unmap()
		}
		if !slices.Contains(out, r) {
			out = append(out, r)
		}
	}
	return out, nil
}

// readOption reads an option that was decoded without its type. It leaves into as it is if the
// option is missing.
func readOption(options map[string]any, key string, into any) error {
	raw, err := json.Marshal(options[key])
	if err == nil {
		err = json.Unmarshal(raw, into)
	}
	if err != nil {
		return fmt.Errorf("read option %s: %w", key, err)
	}
	return nil
}

func (r Request) String() string {
	host, ports := "", "any port"
	if r.Host.IsValid() {
		host = r.Host.String() + " "
	}
	switch {
	case r.First == 0:
	case r.First == r.Last:
		ports = fmt.Sprintf("port %d", r.First)
	default:
		ports = fmt.Sprintf("ports %d-%d", r.First, r.Last)
	}
	return fmt.Sprintf("%s%s/%s for container port %d", host, ports, r.Proto, r.Port)
}

// candidates lists the ports to try in turn. Zero lets the kernel choose. Its choice may be
// taken in the other address family; then another one is tried.
func (r Request) candidates(ends, before []kernel.PublishedPort) (out []uint16) {
	for _, b := range before {
		port := b.Host.Port()
		fits := r.First == 0 || r.First <= port && port <= r.Last
		if fits && b.Proto == r.Proto && slices.ContainsFunc(ends, func(e kernel.PublishedPort) bool { return e.Host.Addr() == b.Host.Addr() && e.To.Port() == b.To.Port() }) {
			out = append(out, port)
		}
	}
	if r.First == 0 {
		return append(out, make([]uint16, 20)...)
	}
	previous := out
	for port := int(r.First); port <= int(r.Last); port++ {
		if !slices.Contains(previous, uint16(port)) {
			out = append(out, uint16(port))
		}
	}
	return out
}

// ends pairs the host's addresses that a request is for with the container's.
func ends(r Request, addrs []netip.Addr) (out []kernel.PublishedPort, err error) {
	for _, a := range addrs {
		host := r.Host
		switch {
		case !host.IsValid() && a.Is4():
			host = netip.IPv4Unspecified()
		case !host.IsValid():
			host = netip.IPv6Unspecified()
		case host.Is4() != a.Is4():
			continue
		}
		out = append(out, kernel.PublishedPort{Proto: r.Proto, Host: netip.AddrPortFrom(host, 0), To: netip.AddrPortFrom(a, r.Port)})
	}
	if len(out) == 0 {
		return nil, fmt.Errorf("the container has no %s address in this network", intent.Family(r.Host))
	}
	return out, nil
}

// WhoHolds names the program that has a port. A managed plugin does not see the processes of
// the host, and names the user instead.
func WhoHolds(proto string, at netip.AddrPort) string {
	ask := map[string]string{"tcp": "ss -Hlntp", "udp": "ss -Hlnup", "sctp": "ss -HlnSp"}[proto]
	remedy := fmt.Sprintf("on the host, %s 'sport = :%d' shows which", ask, at.Port())
	// The main thread may be in a container's network namespace just now, so ask for this one.
	for _, table := range []string{"/proc/thread-self/net/" + proto, "/proc/thread-self/net/" + proto + "6"} {
		uid, inode := lookInTable(table, at)
		if inode == "" {
			continue
		}
		if name := processWith("socket:[" + inode + "]"); name != "" {
			return "by " + name
		}
		return fmt.Sprintf("by a program that runs with user ID %s (%s)", uid, remedy)
	}
	return "by another program (" + remedy + ")"
}

// Holder reports whether a socket has a port at an address, and names the process; empty: it is the kernel's, or not in sight.
func Holder(proto string, at netip.AddrPort) (process string, held bool) {
	for _, table := range []string{"/proc/thread-self/net/" + proto, "/proc/thread-self/net/" + proto + "6"} {
		if _, inode := lookInTable(table, at); inode != "" {
			return processWith("socket:[" + inode + "]"), true
		}
	}
	return "", false
}

// lookInTable finds the owner and the inode of a socket that conflicts with at, in a table like
// /proc/net/tcp. It prefers a socket that listens.
func lookInTable(file string, at netip.AddrPort) (uid, inode string) {
	f, err := os.Open(file)
	if err != nil {
		return "", ""
	}
	defer f.Close()
	const local, state, owner, number = 1, 3, 7, 9
	for s := bufio.NewScanner(f); s.Scan(); {
		col := strings.Fields(s.Text())
		if len(col) <= number {
			continue
		}
		addr, ok := parseTableAddr(col[local])
		if !ok || addr.Port() != at.Port() {
			continue
		}
		one, other := addr.Addr().Unmap(), at.Addr()
		// A socket on :: may take IPv4 as well.
		if one != other && !one.IsUnspecified() && !(other.IsUnspecified() && one.Is4() == other.Is4()) {
			continue
		}
		const listening, timeWait = "0A", "06"
		if col[state] != timeWait && (inode == "" || col[state] == listening) {
			uid, inode = col[owner], col[number]
		}
	}
	return uid, inode
}

// parseTableAddr reads "0100007F:1F90": words in the byte order of the machine, and a port.
func parseTableAddr(text string) (netip.AddrPort, bool) {
	host, port, _ := strings.Cut(text, ":")
	b, err := hex.DecodeString(host)
	p, err2 := hex.DecodeString(port)
	if err != nil || err2 != nil || len(p) != 2 || len(b)%4 != 0 {
		return netip.AddrPort{}, false
	}
	if binary.NativeEndian.Uint16([]byte{1, 0}) == 1 {
		for i := 0; i < len(b); i += 4 {
			slices.Reverse(b[i : i+4])
		}
	}
	a, ok := netip.AddrFromSlice(b)
	return netip.AddrPortFrom(a, uint16(p[0])<<8|uint16(p[1])), ok
}

// processWith names a process that has a file open, as far as this process sees others.
func processWith(target string) string {
	list, _ := filepath.Glob("/proc/[0-9]*/fd/*")
	for _, file := range list {
		if to, err := os.Readlink(file); err != nil || to != target {
			continue
		}
		pid := strings.Split(file, "/")[2]
		name, _ := os.ReadFile("/proc/" + pid + "/comm")
		return fmt.Sprintf("%s (process %s)", strings.TrimSpace(string(name)), pid)
	}
	return ""
}
