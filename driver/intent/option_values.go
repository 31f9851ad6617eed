package intent

import (
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// This file parses and formats the option values that need more than one step.

func getMTU(n Network) string {
	if n.Options.UnderlayMTU != 0 { // The definition's MTU results from Docker's option.
		return ""
	}

	return numberText(n.Def.MTU)
}

func getFallback(n Network) string {
	if Encrypted(n.Def) && n.Options.Fallback == "" { // Encryption implies fallback=none.
		return ""
	}

	return n.Def.Fallback
}

// namedValues splits a text of the form "NAME=VALUE NAME=VALUE".
func namedValues(text string) map[string]string {
	out := map[string]string{}

	for entry := range strings.FieldsSeq(text) {
		name, value, _ := strings.Cut(entry, "=")
		out[name] = value
	}

	return out
}

func setPort(o *Options, value string) error {
	n, err := number(value, 1, 65535)
	o.Port = uint16(n)

	return err
}

func setVNI(o *Options, value string) error {
	n, err := number(value, 1, 1<<24-1)
	if err == nil && o.VNI != 0 && o.VNI != uint32(n) {
		err = fmt.Errorf("conflicts with another option that specifies %d", o.VNI)
	}
	o.VNI = uint32(n)
	return err
}

func setEncrypt(o *Options, value string) error {
	if o.Encrypt != "" && o.Encrypt != value {
		return fmt.Errorf("conflicts with another option that specifies %s", o.Encrypt)
	}
	o.Encrypt = value
	return nil
}

func setGroup(o *Options, value string) (err error) {
	if o.Group, err = netip.ParseAddr(value); err != nil || !o.Group.IsMulticast() || o.Group.Zone() != "" {
		return errors.New("must be a multicast group address, such as 239.1.2.3")
	}
	return nil
}

// setVTEPs parses a list of addresses and host names and stores it in canonical order.
func setVTEPs(o *Options, value string) error {
	var list []string
	for text := range strings.SplitSeq(value, ",") {
		text = strings.ToLower(strings.TrimSpace(text))
		a, err := netip.ParseAddr(text)
		switch {
		case err == nil && (a.IsMulticast() || a.IsUnspecified() || a.IsLoopback() || a.Zone() != ""):
			return fmt.Errorf("%s is not a valid VTEP address", text)
		case err == nil:
			text = a.Unmap().String()
		case !hostName.MatchString(text):
			return fmt.Errorf("must be a comma-separated list of VTEP addresses or host names, but contains %q", text)
		}
		list = append(list, text)
	}
	slices.Sort(list)
	o.VTEPs = strings.Join(slices.Compact(list), ",")
	return nil
}

// hostName matches a host name. It requires a letter, because a string of only digits and dots is a malformed IP
// address.
var hostName = regexp.MustCompile(`^[0-9.-]*[\pL_][\pL0-9._-]*$`)

func setGateway(o *Options, value string) error {
	if n := len(gatewayHost); len(value) > n && strings.EqualFold(value[:n], gatewayHost) {
		o.Gateway = gatewayHost + strings.TrimSpace(value[n:])
		return nil
	}
	if kind, addr, _ := strings.Cut(value, ":"); strings.EqualFold(strings.TrimSpace(kind)+":", gatewayVPN) {
		return setVPNGateway(o, addr)
	}
	var ok bool
	if o.Gateway, ok = choice.Of(value, GatewayDocker, gatewayDistributed, "none"); !ok {
		return fmt.Errorf("valid values are docker, distributed, host:NAME, vpn:ADDRESS, none")
	}
	return nil
}

// setRouteTo parses a list of subnets and stores it in canonical order.
func setRouteTo(o *Options, value string) error {
	var list []netip.Prefix
	for text := range strings.SplitSeq(value, ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(text))
		if err != nil {
			return fmt.Errorf("must be a comma-separated list of subnets of other networks, but contains %q", text)
		}
		list = append(list, p.Masked())
	}
	slices.SortFunc(list, netip.Prefix.Compare)
	o.RouteTo = joinPrefixes(slices.Compact(list))
	return nil
}

// SplitPrefixes parses a comma-separated list of subnets. It skips invalid entries.
func SplitPrefixes(text string) (out []netip.Prefix) {
	for part := range strings.SplitSeq(text, ",") {
		if p, err := netip.ParsePrefix(part); err == nil {
			out = append(out, p)
		}
	}
	return out
}

func joinPrefixes(list []netip.Prefix) string {
	var texts []string
	for _, p := range list {
		texts = append(texts, p.String())
	}
	return strings.Join(texts, ",")
}

func setSource(o *Options, value string) error {
	macs, err := ParseMACs(value)
	o.Source = kernel.JoinMACs(macs)
	return err
}

// ParseMACs parses a comma-separated list of unicast MAC addresses.
func ParseMACs(list string) ([]cluster.MAC, error) {
	if list == "" {
		return nil, nil
	}
	var out []cluster.MAC
	for text := range strings.SplitSeq(list, ",") {
		m, err := cluster.ParseMAC(strings.TrimSpace(text))
		if err != nil {
			return nil, err
		}
		if m[0]&1 != 0 || m.IsZero() {
			return nil, fmt.Errorf("%s is not a valid unicast MAC address", m)
		}
		out = append(out, m)
	}
	return out, nil
}

func checkParent(name string) error {
	const nameMax = 15 // IFNAMSIZ minus the terminating NUL
	switch {
	case len(name) > nameMax:
		return fmt.Errorf("interface names are limited to %d characters; create the VLAN interface with a shorter name and use that as the parent", nameMax)
	case strings.ContainsAny(name, "/ \t\n"):
		return fmt.Errorf("must be an interface name")
	}
	return nil
}

var spaceName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

func setSpace(o *Options, value string) error {
	if !spaceName.MatchString(value) {
		return fmt.Errorf("must be a name that consists of letters, digits, dots, dashes and underscores")
	}
	o.Space = value
	return nil
}

func setSameAs(o *Options, value string) error {
	if cluster.NamesOf([]string{value}) == "" {
		return fmt.Errorf("must be the name of a Docker network")
	}

	o.SameAs = value

	return nil
}

func number(value string, lo, hi int) (int, error) {
	n, err := strconv.Atoi(value)
	if err != nil || n < lo || n > hi {
		return 0, fmt.Errorf("must be a number from %d to %d", lo, hi)
	}
	return n, nil
}

// numberText formats the value of a numeric option, in which 0 means that the option is not set.
func numberText(n int) string {
	if n == 0 {
		return ""
	}

	return strconv.Itoa(n)
}

// wordIf formats the value of an option that is either set to one word or not set.
func wordIf(isSet bool, word string) string {
	if !isSet {
		return ""
	}

	return word
}
