//go:build e2e

package e2e

import (
	"encoding/json"
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// An aim is where box spray sends to. box sniff prints the label and the kind of what arrives.
type aim struct {
	Label  string
	To     netip.AddrPort
	Kinds  []string
	Forged netip.Addr
	Head   []byte
}

// withAims shows a container the files of writeAims.
const withAims = "--volume=/var/aims:/var/aims"

// writeAims returns the file that it wrote on a host.
func writeAims(t *testing.T, h *lab.Host, name string, aims []aim) string {
	t.Helper()
	file := "/var/aims/" + name
	text, err := json.Marshal(aims)
	if err == nil {
		err = h.WriteFile(file, string(text), 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
	return file
}

// echoAt is where box serve answers.
func echoAt(ip string) netip.AddrPort { return netip.AddrPortFrom(netip.MustParseAddr(ip), 7000) }

// sniff listens in a container.
func (b *box) sniff(t *testing.T, args ...string) *session {
	t.Helper()
	return begin(t, b.host, append([]string{"sh", "-c", `exec nsenter -n -t "$(docker inspect -f '{{.State.Pid}}' "$0")" box sniff "$@"`, b.name}, args...)...)
}

// sniffed lists what box sniff has printed so far.
func (s *session) sniffed(t *testing.T) []string {
	t.Helper()
	lines, err := s.lines()
	if err != nil {
		t.Fatal(err)
	}
	return lines[1:]
}
