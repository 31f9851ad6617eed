package intent

import (
	"bytes"
	"encoding/json"
	"strconv"
)

// DaemonFile is the path of the engine's configuration on the host. The engine's API does not report these settings.
const DaemonFile = "/etc/docker/daemon.json"

// Daemon contains the settings of DaemonFile on which a project in a bridge network may rely.
type Daemon struct {
	BridgeDefaults map[string]string // the default options of new bridge networks
	MTU            int               // the MTU of bridge networks, or 0

	NoIptables      bool // Docker publishes ports through proxies, to which the host's INPUT chain applies
	NoDirectRouting bool // allow-direct-routing is explicitly false
}

// ParseDaemon parses the content of DaemonFile, which may be empty.
func ParseDaemon(content []byte) (Daemon, error) {
	content = bytes.TrimSpace(bytes.TrimPrefix(content, []byte("\ufeff")))
	if len(content) == 0 {
		return Daemon{}, nil
	}

	file := struct {
		Defaults      map[string]map[string]string `json:"default-network-opts"`
		MTU           int                          `json:"mtu"`
		Iptables      bool                         `json:"iptables"`
		IP6tables     bool                         `json:"ip6tables"`
		DirectRouting bool                         `json:"allow-direct-routing"`
	}{Iptables: true, IP6tables: true, DirectRouting: true}

	if err := json.Unmarshal(content, &file); err != nil {
		return Daemon{}, err
	}

	d := Daemon{
		BridgeDefaults:  file.Defaults["bridge"],
		MTU:             file.MTU,
		NoIptables:      !file.Iptables || !file.IP6tables,
		NoDirectRouting: !file.DirectRouting,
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

	return g.Equivalent + ". " + DaemonFile + " sets this option for all bridges, so removing it requires " +
		"-o " + g.Key + "=" + restrictingOptions[g.Key].neutral
}
