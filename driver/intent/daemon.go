package intent

import (
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"github.com/isthmus-net/isthmus/internal/daemonjson"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Daemon contains the settings of dockerd on which a project in a bridge network may rely.
type Daemon struct {
	BridgeDefaults map[string]string // the default options of new bridge networks
	MTU            int               // the MTU of bridge networks, or 0

	AddressPools []AddressPool // default-address-pools, or nil for DockerPools

	// NoIptables and NoIP6tables are set if Docker publishes the ports of a family through proxies, to which the INPUT chain applies.
	NoIptables, NoIP6tables bool

	PID          string           // the process of dockerd that has these settings
	Problem      *problem.Problem // why the configuration file cannot be read now, or nil
	IsIncomplete bool             // the file has never been read for this process, so it may contain any restriction
}

// ParseDaemon parses the content of daemon.json, which may be empty, and the command line of dockerd.
func ParseDaemon(content []byte, args []string) (Daemon, error) {
	file, err := daemonjson.Parse(content)
	if err != nil {
		return Daemon{}, err
	}

	flags := pflag.NewFlagSet("dockerd", pflag.ContinueOnError)
	flags.ParseErrorsAllowlist.UnknownFlags = true
	flags.StringArrayP("host", "H", nil, "") // Otherwise, pflag takes the h in -Htcp://localhost for a request for help.
	flags.IntVar(&file.MTU, "mtu", file.MTU, "")
	flags.BoolVar(&file.Iptables, "iptables", file.Iptables, "")
	flags.BoolVar(&file.IP6tables, "ip6tables", file.IP6tables, "")
	defaults := flags.StringArray("default-network-opt", nil, "")
	pools := flags.StringArray("default-address-pool", nil, "")

	if err := flags.Parse(args); err != nil {
		return Daemon{}, err
	}

	// The flag has the form DRIVER=KEY=VALUE. dockerd does not start if the file contains the same setting.
	for _, option := range *defaults {
		if parts := strings.SplitN(option, "=", 3); len(parts) == 3 && parts[0] == "bridge" {
			if file.NetworkDefaults["bridge"] == nil {
				file.NetworkDefaults = map[string]map[string]string{"bridge": {}}
			}

			file.NetworkDefaults["bridge"][parts[1]] = parts[2]
		}
	}

	d := Daemon{
		BridgeDefaults: file.NetworkDefaults["bridge"],
		MTU:            file.MTU,
		NoIptables:     !file.Iptables,
		NoIP6tables:    !file.IP6tables,
	}

	for _, pool := range file.AddressPools {
		d.AddressPools = append(d.AddressPools, AddressPool(pool))
	}

	for _, text := range *pools {
		d.AddressPools = append(d.AddressPools, parseAddressPool(text))
	}

	if mtu, err := strconv.Atoi(d.BridgeDefaults[dockerMTU]); err == nil {
		d.MTU = mtu
	}

	return d, nil
}

// Remedy returns the equivalent for a gap, and says where the option comes from if the user may not have specified it.
func (d Daemon) Remedy(g Gap) string {
	if value, isDefault := d.BridgeDefaults[g.Key]; !isDefault || value != g.Value {
		return g.Equivalent
	}

	return g.Equivalent + ". Docker's daemon.json or a flag of dockerd sets this option for all bridges, so removing it requires " +
		"-o " + g.Key + "=" + restrictingOptions[g.Key].neutral
}
