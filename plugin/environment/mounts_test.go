package environment

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func parseMounts(t *testing.T, table string) []mount {
	t.Helper()

	file := filepath.Join(t.TempDir(), "mountinfo")
	if err := os.WriteFile(file, []byte(table), 0o600); err != nil {
		t.Fatal(err)
	}

	all, err := readMounts(file)
	if err != nil {
		t.Fatal(err)
	}

	return all
}

func TestMountOnHost(t *testing.T) {
	own := func(device, dir string) string {
		return "600 500 " + device + " " + dir + " / rw,relatime - ext4 /dev/sda1 rw\n601 600 0:60 / /proc rw - proc proc rw\n"
	}
	for name, tt := range map[string]struct{ own, host, want string }{
		"one file system":       {own("8:1", "/var/lib/docker/plugins/ab/rootfs"), "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n21 20 0:5 / /proc rw - proc proc rw\n", "/var/lib/docker/plugins/ab/rootfs"},
		"a disk for Docker":     {own("8:17", "/plugins/ab/rootfs"), "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 20 8:17 / /var/lib/docker rw - ext4 /dev/sdb1 rw\n", "/var/lib/docker/plugins/ab/rootfs"},
		"a directory of a disk": {own("0:30", "/@docker/plugins/ab/rootfs"), "20 1 0:30 /@ / rw - btrfs /dev/sda1 rw\n30 20 0:30 /@docker /srv/my\\040docker rw - btrfs /dev/sda1 rw\n", "/srv/my docker/plugins/ab/rootfs"},
		"not on this host":      {own("8:1", "/var/lib/docker/plugins/ab/rootfs"), "20 1 8:2 / / rw - ext4 /dev/sda2 rw\n", ""},
		"nothing":               {"", "", ""},
	} {
		if got := mountOnHost("/", parseMounts(t, tt.own), parseMounts(t, tt.host)); strings.Join(got, ",") != tt.want {
			t.Errorf("%s: %q, want %q", name, got, tt.want)
		}
	}
}

func TestPreferExecutable(t *testing.T) {
	const (
		own    = "600 500 8:17 /lib/docker/plugins/ab/rootfs / rw - ext4 /dev/sdb1 rw\n"
		system = "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
		noexec = system + "30 20 8:17 / /var rw,nosuid,noexec - ext4 /dev/sdb1 rw\n"
		usual  = "/var/lib/docker/plugins/ab/rootfs"
	)

	for name, tt := range map[string]struct {
		host, want string
		executable bool
	}{
		"nosuid and nodev":           {system + "30 20 8:17 / /var rw,nosuid,nodev - ext4 /dev/sdb1 rw\n", usual, true},
		"noexec":                     {noexec, usual, false},
		"the remedy":                 {noexec + "40 30 8:17 /lib/docker/plugins /var/lib/docker/plugins rw - ext4 /dev/sdb1 rw\n", usual, true},
		"a similar name":             {noexec + "40 30 8:33 / /var/lib/dock rw - ext4 /dev/sdc1 rw\n", usual, false},
		"a later mount at one point": {noexec + "40 30 8:17 / /var rw - ext4 /dev/sdb1 rw\n", usual, true},
		"a hidden mount":             {noexec + "40 30 8:17 / /var rw - ext4 /dev/sdb1 rw\n41 30 8:17 /lib /var/lib rw,noexec - ext4 /dev/sdb1 rw\n", usual, true},
		"a bind mount elsewhere":     {noexec + "40 20 8:17 /lib/docker /docker rw - ext4 /dev/sdb1 rw\n", "/docker/plugins/ab/rootfs", true},
	} {
		host := parseMounts(t, tt.host)

		got, executable := preferExecutable(mountOnHost("/", parseMounts(t, own), host), host)
		if got != tt.want || executable != tt.executable {
			t.Errorf("%s: %s, %t; want %s, %t", name, got, executable, tt.want, tt.executable)
		}
	}
}
