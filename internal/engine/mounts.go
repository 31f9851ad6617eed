package engine

import (
	"context"
	"net/http"
	"path"
	"slices"
	"strings"
	"time"
)

// mountsTimeout limits how long a volume, such as one whose file server is down, can delay the names of its container.
const mountsTimeout = 2 * time.Second

// diskTypes are the values of a local volume's option type that store data on one host. An ordinary volume has no type.
var diskTypes = []string{"", "btrfs", "ext3", "ext4", "xfs", "zfs"}

// mount is a volume, a bind mount or a tmpfs of a container.
type mount struct {
	Type, Destination string
	Name, Driver      string // of a volume
	RW                bool
}

// hasLocalData reports whether a container is known to have writable storage that only this host has. The result only causes
// a notice, so a failed request does not fail the inspection.
func (c *Client) hasLocalData(ctx context.Context, in *inspection) bool {
	ctx, cancel := context.WithTimeout(ctx, mountsTimeout)
	defer cancel()

	var binds []string

	for _, m := range in.Mounts {
		if m.RW && m.Type == "bind" {
			binds = append(binds, m.Destination)
		}
		if !m.RW || m.Driver != "local" {
			continue
		}

		var volume struct{ Options map[string]string }
		if c.do(ctx, http.MethodGet, "/volumes/"+m.Name, nil, nil, &volume) != nil {
			continue
		}

		flags := strings.Split(volume.Options["o"], ",")
		if slices.Contains(flags, "bind") || slices.Contains(flags, "rbind") {
			binds = append(binds, m.Destination)
		} else if slices.Contains(diskTypes, volume.Options["type"]) {
			return true
		}
	}

	return len(binds) > 0 && c.declaresVolume(ctx, in.Image, binds)
}

// declaresVolume reports whether an image has a VOLUME instruction for one of the directories. Images of databases do, which
// distinguishes the bind mounts of their data from those of sockets, logs and configuration files.
func (c *Client) declaresVolume(ctx context.Context, id string, dirs []string) bool {
	var image struct {
		Config struct{ Volumes map[string]struct{} }
	}
	if c.do(ctx, http.MethodGet, "/images/"+id+"/json", nil, nil, &image) != nil {
		return false
	}

	for dir := range image.Config.Volumes {
		if slices.Contains(dirs, path.Clean(dir)) {
			return true
		}
	}

	return false
}
