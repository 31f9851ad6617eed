package engine

import (
	"fmt"
	"testing"
)

func TestLocalData(t *testing.T) {
	const volume = `{"Type": "volume", "Name": "v", "Driver": "local", "Destination": "/srv", "RW": true}`

	for _, c := range []struct {
		what, mounts, options string
		want                  bool
	}{
		{"no mounts", "", "", false},
		{"a named or anonymous volume", volume, "null", true},
		{"a disk", volume, `{"type": "ext4", "device": "/dev/sdb"}`, true},
		{"NFS", volume, `{"type": "nfs", "o": "addr=192.0.2.1"}`, false},
		{"a tmpfs volume", volume, `{"type": "tmpfs"}`, false},
		{"a volume that cannot be inspected", volume, "", false},
		{"a volume that binds another directory", volume, `{"o": "rw,bind"}`, false},
		{"a volume that binds the data", `{"Name": "v", "Driver": "local", "Destination": "/data", "RW": true}`, `{"type": "none", "o": "bind"}`, true},
		{"a read-only volume", `{"Type": "volume", "Name": "v", "Driver": "local"}`, "null", false},
		{"a volume plugin", `{"Type": "volume", "Name": "v", "Driver": "rclone", "RW": true}`, "null", false},
		{"a bind mount of the data", `{"Type": "bind", "Destination": "/data", "RW": true}`, "", true},
		{"a read-only bind mount", `{"Type": "bind", "Destination": "/data"}`, "", false},
		{"a socket", `{"Type": "bind", "Destination": "/run/docker.sock", "RW": true}`, "", false},
		{"a tmpfs", `{"Type": "tmpfs", "Destination": "/data", "RW": true}`, "", false},
	} {
		bubble(t, func(f *fake) {
			f.running["c1"] = fmt.Sprintf(`{"Image": "i", "State": {"Running": true}, "Mounts": [%s],
				"NetworkSettings": {"Networks": {"app": {"EndpointID": "e1"}}}}`, c.mounts)

			f.objects = map[string]string{"/images/i/json": `{"Config": {"Volumes": {"/data/": {}}}}`}
			if c.options != "" {
				f.objects["/volumes/v"] = `{"Options": ` + c.options + `}`
			}
		}, func(b *fixture) {
			found, err := b.list.client.inspect(b.Context(), "c1")
			if err != nil || found.endpoints[0].HasLocalData != c.want {
				b.Errorf("%s: got %+v, %v", c.what, found.endpoints, err)
			}
		})
	}
}
