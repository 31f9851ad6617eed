// Package vip describes service addresses, which the network option vip.NAME defines. It is pure.
//
// No interface has a service address. Each client translates the address to that of a backend in its own network
// namespace, so the network carries ordinary packets between containers, in every mode.
package vip

import (
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
)

// MaxServices is the maximum number of services in a network. All reservations must fit into one call from Docker.
const MaxServices = 64

// KeyPrefix is the start of the key vip.NAME.
const KeyPrefix = "vip."

// TasksPrefix turns the name of a service into the name of its backends, as in Swarm.
const TasksPrefix = "tasks."

// Service is a name with at most one address per family.
type Service struct {
	Name     string       `json:"name"`
	Addrs    []netip.Addr `json:"addresses"`
	Backends []Backend    `json:"backends"`          // the containers that receive new connections
	Omitted  []Backend    `json:"omitted,omitempty"` // the containers that are less ready than Backends
	Retained []Backend    `json:"-"`                 // the omitted containers that keep their flows, because their plugins are stopped
}

// Backend is a container that has the name of a service.
type Backend struct {
	Name  string     `json:"name"`
	IPv4  netip.Addr `json:"ipv4,omitzero"`
	IPv6  netip.Addr `json:"ipv6,omitzero"`
	State string     `json:"state,omitempty"` // see container.Readiness

	HostID string `json:"-"`
	Host   string `json:"host,omitempty"` // the name of that host; set only in reports
}

// StateReady is the State of a backend that is healthy and is not stopping.
const StateReady = "ready"

// Text describes the backend with one of its addresses, and with its state unless it is ready.
func (b Backend) Text(addr netip.Addr) string {
	if b.Host != "" {
		b.Name += " on " + b.Host
	}

	if b.State == "" || b.State == StateReady {
		return fmt.Sprintf("%s (%s)", b.Name, addr)
	}

	return fmt.Sprintf("%s (%s, %s)", b.Name, addr, b.State)
}

// AddrFor returns the address to which a service address is translated. It is zero if the backend lacks that family.
func (b Backend) AddrFor(service netip.Addr) netip.Addr {
	if service.Is4() {
		return b.IPv4
	}

	return b.IPv6
}

// Options holds all vip options of a network as a comparable value, such as "db=10.0.0.9 web=10.0.0.8,fd00::8".
type Options string

var validName = regexp.MustCompile(`^[a-z0-9_][a-z0-9_-]{0,62}(\.[a-z0-9_][a-z0-9_-]{0,62})*$`)

// maxName leaves room for TasksPrefix in a DNS name.
const maxName = 253 - len(TasksPrefix)

// ParseName returns the canonical form of the NAME in a key such as vip.NAME, and whether it is a DNS name.
func ParseName(text string) (name string, isValid bool) {
	name = strings.ToLower(strings.TrimSpace(text))

	return name, validName.MatchString(name) && len(name) <= maxName
}

// Add parses the option vip.NAME.
func (o *Options) Add(name, value string) error {
	name, isValid := ParseName(name)
	if !isValid {
		return errors.New("the key must end with the DNS name of the service, as in vip.web")
	}
	if name == "localhost" || strings.HasPrefix(name, TasksPrefix) {
		return errors.New("the names localhost and tasks.NAME are reserved; choose another name")
	}

	addrs, err := parseAddrs(value)
	if err != nil {
		return err
	}
	if err := o.checkNew(name, addrs); err != nil {
		return err
	}

	var texts []string
	for _, a := range addrs {
		texts = append(texts, a.String())
	}

	entries := append(strings.Fields(string(*o)), name+"="+strings.Join(texts, ","))
	slices.Sort(entries)
	*o = Options(strings.Join(entries, " "))

	return nil
}

func (o Options) checkNew(name string, addrs []netip.Addr) error {
	services := o.Services()
	if len(services) >= MaxServices {
		return fmt.Errorf("a network can have at most %d services; use a second network", MaxServices)
	}

	for _, s := range services {
		if s.Name == name {
			return errors.New("the service is defined twice, because names are not case-sensitive; remove one of the options")
		}

		for _, a := range addrs {
			if slices.Contains(s.Addrs, a) {
				return fmt.Errorf("%s is already the address of service %s; choose another address", a, s.Name)
			}
		}
	}

	return nil
}

func parseAddrs(value string) (addrs []netip.Addr, err error) {
	for text := range strings.SplitSeq(value, ",") {
		a, err := netip.ParseAddr(strings.TrimSpace(text))
		if err != nil || a.Zone() != "" {
			return nil, fmt.Errorf("%q is not an IP address; specify an address in the subnet, without a prefix length or a port", text)
		}

		a = a.Unmap()
		if slices.ContainsFunc(addrs, func(b netip.Addr) bool { return a.Is4() == b.Is4() }) {
			return nil, errors.New("specify at most one IPv4 address and one IPv6 address")
		}

		addrs = append(addrs, a)
	}

	slices.SortFunc(addrs, netip.Addr.Compare)

	return addrs, nil
}

// Services returns the services, without backends.
func (o Options) Services() (out []Service) {
	for entry := range strings.FieldsSeq(string(o)) {
		name, value, _ := strings.Cut(entry, "=")
		addrs, _ := parseAddrs(value) // Add has validated the value.
		out = append(out, Service{Name: name, Addrs: addrs})
	}

	return out
}

// Addrs returns the addresses of all services.
func (o Options) Addrs() (out []netip.Addr) {
	for _, s := range o.Services() {
		out = append(out, s.Addrs...)
	}

	return out
}
