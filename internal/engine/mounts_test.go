package engine

import (
	"fmt"
	"testing"
)

func TestLocalData(t *testing.T) {
	const volume = `{"Type": "volume", "Name": "v", "Driver": "local", "Destination": "/srv", "RW": true}`

	anonymous := func(dir string) string {
		return fmt.Sprintf(`{"Name": "%064d", "Driver": "local", "Destination": %q, "RW": true}`, 0, dir)
	}

	for _, c := range []struct {
		what, mounts, options string
		want                  bool
	}{
		{"no mounts", "", "", false},
		{"a named volume", volume, "null", true},
		{"an anonymous volume of the image", anonymous("/state"), "", true},
		{"another anonymous volume", anonymous("/app/node_modules"), "", false},
		{"a disk", volume, `{"type": "ext4", "device": "/dev/sdb"}`, true},
		{"NFS", volume, `{"type": "nfs", "o": "addr=192.0.2.1"}`, false},
		{"a tmpfs volume", volume, `{"type": "tmpfs"}`, false},
		{"a volume that cannot be inspected", volume, "", true},
		{"a volume that binds another directory", volume, `{"o": "rw,bind"}`, false},
		{"a volume that binds the data", `{"Name": "v", "Driver": "local", "Destination": "/data", "RW": true}`, `{"type": "none", "o": "bind"}`, true},
		{"a read-only volume", `{"Type": "volume", "Name": "v", "Driver": "local"}`, "null", false},
		{"a volume plugin", `{"Type": "volume", "Name": "v", "Driver": "rclone", "RW": true}`, "null", false},
		{"a bind mount of the data", `{"Type": "bind", "Destination": "/data", "RW": true}`, "", true},
		{"a read-only bind mount", `{"Type": "bind", "Destination": "/data"}`, "", false},
		{"a volume for temporary files", `{"Name": "v", "Driver": "local", "Destination": "/tmp", "RW": true}`, "null", false},
		{"a volume for logs", `{"Name": "v", "Driver": "local", "Destination": "/var/log/nginx", "RW": true}`, "null", false},
		{"a bind mount that the image declares", `{"Type": "bind", "Destination": "/state", "RW": true}`, "", true},
		{"a bind mount in /var/lib", `{"Type": "bind", "Destination": "/var/lib/grafana", "RW": true}`, "", true},
		{"the volumes of the engine", `{"Type": "bind", "Destination": "/var/lib/docker/volumes", "RW": true}`, "", false},
		{"a bind mount of code", `{"Type": "bind", "Destination": "/var/www", "RW": true}`, "", false},
		{"a socket", `{"Type": "bind", "Destination": "/run/docker.sock", "RW": true}`, "", false},
		{"a tmpfs", `{"Type": "tmpfs", "Destination": "/data", "RW": true}`, "", false},
	} {
		bubble(t, func(f *fake) {
			f.running["c1"] = fmt.Sprintf(`{"Image": "i", "State": {"Running": true}, "Mounts": [%s],
				"NetworkSettings": {"Networks": {"app": {"EndpointID": "e1"}}}}`, c.mounts)

			f.objects = map[string]string{"/images/i/json": `{"Config": {"Volumes": {"/state/": {}}}}`}
			if c.options != "" {
				f.objects["/volumes/v"] = `{"Options": ` + c.options + `}`
			}
		}, func(b *fixture) {
			found, err := b.list.client.inspect(b.Context(), "c1")
			if err != nil || (len(found.endpoints[0].Data) > 0) != c.want {
				b.Errorf("%s: got %+v, %v", c.what, found.endpoints, err)
			}
		})
	}
}
