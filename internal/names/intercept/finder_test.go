package intercept

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

// TestResolverPort checks that a socket counts once, even if the kernel lists it several times.
func TestResolverPort(t *testing.T) {
	tests := map[string]struct {
		rows []uint16
		want uint16
	}{
		"one socket":              {[]uint16{40000}, 40000},
		"a repeated row":          {[]uint16{40000, 40000}, 40000},
		"two sockets":             {[]uint16{40000, 40001}, 0},
		"two sockets, three rows": {[]uint16{40000, 40001, 40000}, 0},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			got, err := resolverPort(udpTable(t, test.rows))

			isAmbiguous := err != nil && !errors.Is(err, ErrNoResolver)
			if got != test.want || isAmbiguous != (test.want == 0) {
				t.Errorf("got %d, %v; want %d", got, err, test.want)
			}
		})
	}
}

// udpTable returns a table in the format of /proc/net/udp, with one row for each port.
func udpTable(t *testing.T, ports []uint16) socketTable {
	t.Helper()

	text := "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode\n"
	addr := binary.NativeEndian.Uint32(dockerIP[:])

	for _, port := range ports {
		text += fmt.Sprintf("1: %08X:%04X 00000000:0000 07 00000000:00000000 00:00000000 00000000 0 0 %d\n", addr, port, port)
	}

	path := filepath.Join(t.TempDir(), "udp")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}

	file, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { file.Close() })

	return procTable{file, "07"}
}
