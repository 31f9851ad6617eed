// Package daemonjson parses the configuration file of dockerd.
//
// It accepts every file that dockerd accepts (moby, daemon/config/config.go). It also accepts invalid UTF-8, which
// only newer engines refuse.
package daemonjson

import (
	"encoding/json"
	"net/netip"
	"os"
	"strings"

	"github.com/isthmus-net/isthmus/internal/textfile"
)

// DefaultPath is the file that dockerd reads without the flag --config-file.
const DefaultPath = "/etc/docker/daemon.json"

// File contains the settings that isthmus uses.
type File struct {
	DataRoot string `json:"data-root"`
	ExecRoot string `json:"exec-root"`

	NetworkDefaults map[string]map[string]string `json:"default-network-opts"` // by driver
	AddressPools    []AddressPool                `json:"default-address-pools"`
	MTU             int                          `json:"mtu"`
	Iptables        bool                         `json:"iptables"`
	IP6tables       bool                         `json:"ip6tables"`
}

// AddressPool is an entry of default-address-pools.
type AddressPool struct {
	Base netip.Prefix
	Size int
}

// Parse parses the content of the file, which may be empty. After an error, the result is incomplete.
func Parse(content []byte) (File, error) {
	file := File{Iptables: true, IP6tables: true}

	text, err := textfile.Decode(content)
	if text = strings.TrimSpace(text); err != nil || text == "" {
		return file, err
	}

	err = json.Unmarshal([]byte(text), &file)

	return file, err
}

// DataRoot returns the data directory that the file at path specifies. It returns "" if it finds none or cannot read the
// file, so the result only suggests where to search.
func DataRoot(path string) string {
	content, _ := os.ReadFile(path)
	file, _ := Parse(content)

	return file.DataRoot
}
