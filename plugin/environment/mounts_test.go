package environment

import "testing"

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
		if got, ok := mountOnHost("/", tt.own, tt.host); got != tt.want || ok != (tt.want != "") {
			t.Errorf("%s: %q, %v; want %q", name, got, ok, tt.want)
		}
	}
}
