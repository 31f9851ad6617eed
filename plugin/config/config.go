package config

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"unicode"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// Config is Settings after the check.
type Config struct {
	Version      string // of the program
	Join         []string
	Advertise    Advertise
	Name         string
	Secret       Secret
	SecretBefore Secret // as the first releases read the same text, if that is another one: hosts that have it keep it
	NoSecret     bool   // the user said that there is none, and not just nothing
	KeyFile      SecretFile
	GossipPort   uint16
	VXLANPort    uint16
	FoundForce   bool
	StrictBoot   bool
	LogLevel     logrus.Level
	LogJSON      bool
	DockerSocket string
	Names        bool // containers find those of other hosts by name
	Socket       string
	State        string
	Forward      bool
	NoFast       bool       // packets stay on the plain path of the kernel
	Encrypt      bool       // new networks are encrypted
	BGP          bgp.Config // without peers: none
	Passwords    Secret     // of routers, as their file has them, or its copy if it is gone
	PasswordFile SecretFile
	Metrics      netip.AddrPort    // where metrics are served; zero: nowhere but on the socket
	Warnings     []problem.Problem // what works but should be changed

	// Again checks the same settings anew, for a file that was gone.
	Again func() (Config, error) `json:"-"`
}

// Advertise says how the underlay address is picked: at most one field is set,
// none means by the default route.
type Advertise struct {
	Addr      netip.Addr
	Interface string
	Prefix    netip.Prefix
}

// String returns what the user said.
func (a Advertise) String() string {
	switch {
	case a.Addr.IsValid():
		return a.Addr.String()
	case a.Prefix.IsValid():
		return a.Prefix.String()
	}
	return a.Interface
}

// Check makes a Config of the settings, the key file and the hostname. It reports all errors at once, a line for each.
func (s Settings) Check() (Config, error) {
	unread := s.readFile()
	s.fillDefaults()
	c := Config{DockerSocket: s.DockerSocket, Socket: PluginSocket, State: s.State}
	errs := []error{unread}
	check := func(err error) {
		if err != nil {
			errs = append(errs, err)
		}
	}
	var err error
	c.Join, err = parseJoin(s.Join)
	check(err)
	c.Advertise, err = ParseAdvertise(s.Advertise)
	check(err)
	c.Name, err = nodeName(s.NodeName, s.State)
	check(err)
	c.GossipPort, err = parsePort("GOSSIP_PORT", s.GossipPort)
	check(err)
	c.VXLANPort, err = parsePort("VXLAN_PORT", s.VXLANPort)
	check(err)
	if err == nil && c.GossipPort == c.VXLANPort {
		check(fmt.Errorf("read GOSSIP_PORT and VXLAN_PORT: both are set to UDP port %d; choose different ports", c.VXLANPort))
	}
	check(oneOf("FOUND", &s.Found, "auto", "force"))
	c.FoundForce = s.Found == "force"
	check(oneOf("LOG_FORMAT", &s.LogFormat, "text", "json"))
	c.LogJSON = s.LogFormat == "json"
	if c.LogLevel, err = logrus.ParseLevel(s.LogLevel); err != nil {
		check(fmt.Errorf("read LOG_LEVEL: %q is not one of trace, debug, info, warn, error", s.LogLevel))
	}
	check(oneOf("STRICT_BOOT", &s.StrictBoot, "off", "on"))
	c.StrictBoot = s.StrictBoot == "on"
	check(oneOf("FORWARD", &s.Forward, "off", "on"))
	c.Forward = s.Forward == "on"
	check(oneOf("FAST", &s.Fast, "auto", "off"))
	c.NoFast = s.Fast == "off"
	check(oneOf("ENCRYPT", &s.Encrypt, "off", "on"))
	c.Encrypt = s.Encrypt == "on"
	check(oneOf("NAMES", &s.Names, "on", "off"))
	c.Names = s.Names == "on"
	check(oneOf("SCOPE", &s.Scope, "local", "global"))
	if s.Scope == "global" {
		c.Warnings = append(c.Warnings, problem.New(problem.ScopeGlobal, problem.Facts{}))
	}
	check(s.bgp(&c))
	c.Metrics, err = parseMetrics(s.Metrics, c)
	check(err)
	check(s.key(&c))
	return c, errors.Join(errs...)
}

// key reads the cluster's key.
func (s Settings) key(c *Config) (err error) {
	if c.NoSecret = strings.EqualFold(unquote(strings.TrimSpace(s.ClusterKey)), noKey); c.NoSecret {
		s.ClusterKey = ""
	}
	var text []byte
	if c.KeyFile, text, err = readSecretFile("KEY_FILE", s.KeyFile, defaultKeyFile); err != nil {
		return err
	}
	c.Secret, c.SecretBefore, err = readSecret(c.KeyFile, text, s.ClusterKey)
	if c.NoSecret && (len(c.Secret) > 0 || c.KeyFile.Gone) {
		return errors.New("read cluster key: CLUSTER_KEY=none conflicts with the key file; set only one of them")
	}
	return errors.Join(err, c.KeyFile.checkOutside(c, "key", len(c.Secret) == 0 && !disk.Exists(filepath.Join(s.State, KeyCopy))))
}

// bgp reads the settings of BGP, and the file of passwords.
func (s Settings) bgp(c *Config) (err error) {
	if c.PasswordFile, c.Passwords, err = readSecretFile("BGP_PASSWORD_FILE", s.BGPPasswordFile, defaultBGPFile); err != nil {
		return err
	}
	if c.PasswordFile.Gone {
		c.Passwords, _ = os.ReadFile(filepath.Join(s.State, PasswordCopy)) // without one, the plugin waits for the file
	}
	c.BGP, err = bgp.Parse(bgp.Settings{
		AS: s.BGPAS, RouterID: s.BGPRouterID, Listen: s.BGPListen, Peers: s.BGPPeers, Passwords: withoutComments(Text(c.Passwords)),
		Communities: s.BGPCommunities, Hold: s.BGPHold, TTLSecurity: s.BGPTTLSecurity, GracefulRestart: s.BGPGracefulRestart,
		BFD: s.BGPBFD, Import: s.BGPImport, ImportMax: s.BGPImportMax,
	})
	return errors.Join(err, c.PasswordFile.checkOutside(c, "bgp", len(c.Passwords) == 0 && len(c.BGP.Peers) > 0))
}

// oneOf replaces a value by the word that it means.
func oneOf(name string, value *string, allowed ...string) error {
	word, ok := choice.Of(*value, allowed...)
	if !ok {
		return fmt.Errorf("read %s: %q is not one of %s", name, *value, strings.Join(allowed, ", "))
	}
	*value = word
	return nil
}

func parsePort(name, s string) (uint16, error) {
	n, err := strconv.ParseUint(s, 10, 16)
	if err != nil || n == 0 {
		return 0, fmt.Errorf("read %s: %q is not a valid port; use a number from 1 to 65535", name, s)
	}
	return uint16(n), nil
}

// parseJoin splits the list at commas and spaces. The ledger and gossip resolve its names, again and again.
func parseJoin(s string) ([]string, error) {
	entries := strings.FieldsFunc(s, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
	var errs []error
	for _, e := range entries {
		if err := transport.CheckEntry(e); err != nil {
			errs = append(errs, fmt.Errorf("read JOIN: entry %q is not host[:port]: %w", e, err))
		}
	}
	return entries, errors.Join(errs...)
}

// ParseAdvertise reads the setting ADVERTISE.
func ParseAdvertise(s string) (Advertise, error) {
	if s == "" {
		return Advertise{}, nil
	}
	if p, err := netip.ParsePrefix(s); err == nil {
		return Advertise{Prefix: p.Masked()}, nil
	}
	if a, err := netip.ParseAddr(s); err == nil {
		a = a.Unmap()
		if a.IsUnspecified() || a.IsMulticast() || a.Zone() != "" || a.IsLinkLocalUnicast() {
			return Advertise{}, fmt.Errorf("read ADVERTISE: other hosts cannot reach %s; specify an address of this host", a)
		}
		return Advertise{Addr: a}, nil
	}
	if len(s) > 15 || strings.ContainsAny(s, "/: \t") {
		return Advertise{}, fmt.Errorf("read ADVERTISE: %q is not an IP address, an interface name or a prefix", s)
	}
	return Advertise{Interface: s}, nil
}

// parseMetrics reads the setting METRICS: a port, with an address of this host before it or none for all of them. Empty and off
// mean nowhere. A port that hosts or routers connect to is refused, since the plugin would keep it from itself.
func parseMetrics(s string, c Config) (netip.AddrPort, error) {
	if s == "" || strings.EqualFold(s, "off") {
		return netip.AddrPort{}, nil
	}
	host, port := "", s
	if i := strings.LastIndexByte(s, ':'); i >= 0 {
		host, port = s[:i], s[i+1:]
	}
	n, err := parsePort("METRICS", port)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("%w, optionally preceded by an address of this host, as in 127.0.0.1:7951 or :7951", err)
	}
	addr := netip.IPv6Unspecified() // IPv4 as well
	switch {
	case strings.EqualFold(host, "localhost"): // the managed plugin has no /etc/hosts
		addr = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	case host != "":
		bare := host
		if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
			bare = host[1 : len(host)-1]
		}
		if addr, err = netip.ParseAddr(bare); err != nil || addr.IsMulticast() || addr.Is6() != (bare != host) {
			return netip.AddrPort{}, fmt.Errorf("read METRICS: %q is not a valid address; use an address of this host, as in 127.0.0.1:%d or [::1]:%d, or omit it to listen on all addresses", host, n, n)
		}
		addr = addr.Unmap()
	}
	for name, taken := range map[string]uint16{"GOSSIP_PORT": c.GossipPort, "BGP_LISTEN": c.BGP.Listen.Port()} {
		if n == taken {
			return netip.AddrPort{}, fmt.Errorf("read METRICS and %s: both are set to port %d; choose different ports", name, n)
		}
	}
	return netip.AddrPortFrom(addr, n), nil
}

var namePattern = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,62})$`)

// nodeName checks the name that the user gave, or finds the hostname. The UTS namespace of a managed plugin has the
// host's name of the time when the plugin started. If there was none yet, /host/etc/hostname may have it. Before a DHCP
// server has named the host, its last name counts.
func nodeName(s, state string) (string, error) {
	if s != "" {
		if !namePattern.MatchString(s) {
			return "", fmt.Errorf("read NODE_NAME: %q is not a valid name; use up to 63 letters, digits, dots, dashes and underscores, starting with a letter or digit", s)
		}
		return s, nil
	}
	name, _ := os.Hostname()
	if !isName(name) {
		b, _ := os.ReadFile(disk.HostPath("/etc/hostname"))
		name = strings.TrimSpace(string(b))
	}
	if !isName(name) {
		if last, _ := os.ReadFile(filepath.Join(state, NameFile)); isName(string(last)) {
			return string(last), nil
		}
		return "", fmt.Errorf("read NODE_NAME: the hostname %q does not identify this host; set NODE_NAME", name)
	}
	return name, nil
}

// NameFile, in the directory of the state, has the last name of this host.
const NameFile = "name"

func isName(s string) bool {
	return namePattern.MatchString(s) && s != "localhost" && s != "localhost.localdomain"
}
