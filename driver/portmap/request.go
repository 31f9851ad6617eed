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
	"github.com/isthmus-net/isthmus/internal/container"
)

// PortMapKey is the ProgramExternalConnectivity option that contains the port mappings requested with -p and -P. Its
// value is the JSON encoding of the engine's internal types.
const PortMapKey = intent.DockerPrefix + "portmap"

// protocolNames maps IP protocol numbers to the names of the protocols that Docker supports.
var protocolNames = map[uint8]string{6: "tcp", 17: "udp", 132: "sctp"}

// Request is a request to forward a host port to a container port.
type Request container.Binding

// ParseRequests parses the ports to publish. The engine expands a range of container ports into individual mappings, so
// HostPortEnd only delimits the range from which one host port is chosen. Duplicate requests are dropped. Unknown
// fields are ignored, because newer engines may add fields.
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
			// -p 0.0.0.0:80:80 applies only to IPv4, whereas -p 80:80 applies to both families.
			r.Host = host.Unmap()
		}
		if !slices.Contains(out, r) {
			out = append(out, r)
		}
	}
	return out, nil
}

// readOption converts a generically decoded JSON option to the type of into. It leaves into unchanged if the option is
// missing.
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

// candidates returns the host ports to try in order, starting with previously assigned ports. Zero lets the kernel
// choose. It is repeated because the kernel's choice may be in use in the other address family.
func (r Request) candidates(pairs, before []kernel.PublishedPort) (out []uint16) {
	for _, b := range before {
		port := b.Host.Port()
		isInRange := r.First <= port && port <= r.Last
		fits := r.First == 0 || isInRange
		if fits && b.Proto == r.Proto && slices.ContainsFunc(pairs, func(e kernel.PublishedPort) bool { return e.Host.Addr() == b.Host.Addr() && e.To.Port() == b.To.Port() }) {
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

// addressPairs pairs each host address that a request covers with the container address of the same family.
func addressPairs(r Request, addrs []netip.Addr) (out []kernel.PublishedPort, err error) {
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

// DescribeOwner describes the program that has bound a port, as a phrase that starts with "by". A managed plugin cannot
// see the host's processes, so it reports the user ID instead.
func DescribeOwner(proto string, at netip.AddrPort) string {
	command := map[string]string{"tcp": "ss -Hlntp", "udp": "ss -Hlnup", "sctp": "ss -HlnSp"}[proto]
	remedy := fmt.Sprintf("on the host, %s 'sport = :%d' shows which", command, at.Port())
	// Use thread-self, because the main thread may currently be in a container's network namespace.
	for _, table := range []string{"/proc/thread-self/net/" + proto, "/proc/thread-self/net/" + proto + "6"} {
		uid, inode := findSocket(table, at)
		if inode == "" {
			continue
		}
		if name := processWithFile("socket:[" + inode + "]"); name != "" {
			return "by " + name
		}
		return fmt.Sprintf("by a program that runs with user ID %s (%s)", uid, remedy)
	}
	return "by another program (" + remedy + ")"
}

// SocketOwner reports whether a socket is bound to an address and port, and returns the name of its process. The name
// is empty if the socket belongs to the kernel or the process is not visible.
func SocketOwner(proto string, at netip.AddrPort) (process string, held bool) {
	for _, table := range []string{"/proc/thread-self/net/" + proto, "/proc/thread-self/net/" + proto + "6"} {
		if _, inode := findSocket(table, at); inode != "" {
			return processWithFile("socket:[" + inode + "]"), true
		}
	}
	return "", false
}

// findSocket searches a table such as /proc/net/tcp for a socket that conflicts with at, and returns its user ID and
// inode. It prefers a listening socket.
func findSocket(file string, at netip.AddrPort) (uid, inode string) {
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
		// A socket bound to :: may also accept IPv4.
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

// parseTableAddr parses an address such as "0100007F:1F90", which consists of 32-bit words in host byte order followed
// by a port.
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

// processWithFile returns the name and PID of a process that has target open, or "" if no visible process does.
func processWithFile(target string) string {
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
