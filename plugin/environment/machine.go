package environment

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"os"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// BootIdentity returns a string that identifies the current boot of this host. If the host is itself a container,
// restarting it keeps the kernel's boot ID but creates a new network namespace, so the string includes the namespace.
// Linux 5.14 and later identify a namespace uniquely (SO_NETNS_COOKIE); older kernels only provide an inode number,
// which may be reused.
func BootIdentity() string {
	id, err := BootID()
	if err != nil {
		return ""
	}

	var space uint64
	if fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0); err == nil {
		space, _ = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
		_ = unix.Close(fd)
	}

	var inode unix.Stat_t
	if err := unix.Stat("/proc/self/ns/net", &inode); err != nil {
		return ""
	}

	return fmt.Sprintf("%s %d %d", bytes.TrimSpace(id), inode.Ino, space)
}

// BootNumber returns a digest of BootIdentity, or 0 if that is unknown.
var BootNumber = sync.OnceValue(func() uint64 {
	identity := BootIdentity()
	if identity == "" {
		return 0
	}

	digest := sha256.Sum256([]byte(identity))

	return binary.BigEndian.Uint64(digest[:])
})

// BootID returns the kernel's boot ID.
func BootID() ([]byte, error) { return os.ReadFile("/proc/sys/kernel/random/boot_id") }

// ReadMachine reads the identifiers that distinguish this machine from a clone. Identifiers that cannot be read are
// left empty.
func ReadMachine(underlayMAC string) cluster.Machine {
	read := func(path string) string {
		b, _ := os.ReadFile(path)
		return strings.TrimSpace(string(b))
	}

	return cluster.Machine{
		ID:   read(disk.HostPath("/etc/machine-id")),
		UUID: read("/sys/class/dmi/id/product_uuid"),
		MAC:  underlayMAC,
	}
}
