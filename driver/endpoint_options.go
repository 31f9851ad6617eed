package driver

import (
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// Keys of Docker's own endpoint options (moby, daemon/libnetwork/netlabel/labels.go).
const (
	endpointPrefix = intent.DockerPrefix + "endpoint."

	macKey     = endpointPrefix + "macaddress" // present only if the user specified the MAC address
	ifnameKey  = endpointPrefix + "ifname"
	sysctlsKey = endpointPrefix + "sysctls"
	dnsKey     = endpointPrefix + "dnsservers" // present only if --dns or daemon.json specifies servers
)

// engineKeys lists the endpoint options that the engine derives from the configuration of a container.
var engineKeys = []string{macKey, portmap.PortMapKey, endpointPrefix + "exposedports", dnsKey, endpointPrefix + "name"}

// parseEndpointOptions applies the options of a request to an endpoint that already has its addresses.
func parseEndpointOptions(e *intent.Endpoint, options map[string]any) error {
	for _, key := range slices.Sorted(maps.Keys(options)) {
		if slices.Contains(engineKeys, key) {
			continue
		}

		if err := parseEndpointOption(e, key, fmt.Sprint(options[key])); err != nil {
			return err
		}
	}

	return nil
}

func parseEndpointOption(e *intent.Endpoint, key, value string) (err error) {
	switch {
	case key == ifnameKey:
		e.Name, e.Ifname, err = parseIfname(value)
	case key == sysctlsKey:
		if disablesIPv6(value) && e.IPv4.IsValid() {
			e.UnusedIPv6 = e.IPv6.Addr()
			e.IPv6 = netip.Prefix{}
		}
	case slices.Contains(policy.Directions, policy.Direction(key)):
		if err := e.Own.Set(policy.Direction(key), value); err != nil {
			return fmt.Errorf("option %s: %w", key, err)
		}
	case strings.HasPrefix(key, "com.docker."):
		e.VoidOptions = strings.TrimSpace(e.VoidOptions + " " + key)
	default:
		suggestion := choice.Suggest(key, string(policy.From), string(policy.To))
		return fmt.Errorf("unknown endpoint option %s%s; the supported options are allow_from, allow_to and Docker's own endpoint options", key, suggestion)
	}

	return err
}

// disablesIPv6 reports whether comma-separated sysctls make the kernel delete the IPv6 address that Docker has just assigned.
func disablesIPv6(sysctls string) bool {
	for sysctl := range strings.SplitSeq(sysctls, ",") {
		name, value, _ := strings.Cut(sysctl, "=")

		isZero := strings.Trim(value, " 0") == ""
		if strings.EqualFold(strings.TrimSpace(name), "net.ipv6.conf.IFNAME.disable_ipv6") && !isZero {
			return true
		}
	}

	return false
}

// validIfname matches the interface names that the kernel accepts (dev_valid_name in net/core/dev.c), except for name
// templates that contain "%".
var validIfname = regexp.MustCompile(`^[!-$&-.0-9;-~]+$`)

// maxIfnameLen is IFNAMSIZ minus the terminating NUL.
const maxIfnameLen = 15

// parseIfname validates the interface name that a user requested, and returns the full name and its prefix. Engines
// that do not accept a full name from a plugin append a number to the prefix, counting from 0 for each prefix. If the
// name is too long for the kernel, only the prefix is returned.
func parseIfname(name string) (whole, prefix string, err error) {
	const longestPrefix = maxIfnameLen - 3
	prefix = strings.TrimRight(name, "0123456789")

	isMalformed := !validIfname.MatchString(name) || name == "." || name == ".."
	isTooLong := len(name) > maxIfnameLen && (prefix == "" || len(prefix) > longestPrefix)

	switch {
	case isMalformed, isTooLong:
		return "", "", fmt.Errorf("invalid interface name %q; use up to %d letters, digits or punctuation characters other than '/', ':' and '%%'", name, maxIfnameLen)
	case strings.HasPrefix(name, kernel.Prefix):
		return "", "", fmt.Errorf("interface name %q starts with %q, which is reserved for the interfaces of isthmus; choose another name", name, kernel.Prefix)
	case len(name) > maxIfnameLen:
		return "", prefix, nil
	}

	return name, prefix[:min(len(prefix), longestPrefix)], nil
}
