package engine

import (
	"context"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/container"
)

// mountsTimeout limits how long a volume, such as one whose file server is down, can delay the names of its container.
const mountsTimeout = 2 * time.Second

// diskTypes are the values of a local volume's option type that store data on one host. An ordinary volume has no type.
var diskTypes = []string{"", "btrfs", "ext3", "ext4", "xfs", "zfs"}

// mount is a volume, a bind mount or a tmpfs of a container.
type mount struct {
	Type, Source, Destination string
	Name, Driver              string // of a volume
	RW                        bool
}

// localData returns the sorted storage to which a container can write data that only this host has. A volume or an image that
// cannot be inspected counts as having such data.
func (c *Client) localData(ctx context.Context, in *inspection) (data []container.Storage) {
	ctx, cancel := context.WithTimeout(ctx, mountsTimeout)
	defer cancel()

	imageVolumes := sync.OnceValues(func() ([]string, error) { return c.imageVolumes(ctx, in.Image) })

	// Most bind mounts contain code, configuration files or sockets. Most anonymous volumes that the image does not declare only
	// hide a part of such a mount.
	holdsData := func(dir string) bool {
		if container.IsDataDirectory(dir) {
			return true
		}

		declared, err := imageVolumes()

		return err != nil || slices.Contains(declared, dir)
	}

	for _, m := range in.Mounts {
		if !m.RW || container.IsDisposable(m.Destination) {
			continue
		}
		if m.Type == "bind" && holdsData(m.Destination) {
			data = append(data, container.Storage(m.Source))
		}
		if m.Driver != "local" {
			continue
		}

		var volume struct{ Options map[string]string }
		_ = c.do(ctx, http.MethodGet, "/volumes/"+m.Name, nil, nil, &volume) // Without options, it is an ordinary volume.

		flags := strings.Split(volume.Options["o"], ",")
		isData := slices.Contains(diskTypes, volume.Options["type"])
		if slices.Contains(flags, "bind") || slices.Contains(flags, "rbind") {
			isData = holdsData(m.Destination)
		}
		if container.Storage(m.Name).IsAnonymous() {
			isData = isData && holdsData(m.Destination)
		}

		if isData {
			data = append(data, container.Storage(m.Name))
		}
	}

	slices.Sort(data)

	return data
}

// imageVolumes returns the directories of an image's VOLUME instructions. With the containerd image store, a running container
// can outlive its image, which then has none.
func (c *Client) imageVolumes(ctx context.Context, id string) (dirs []string, err error) {
	var image struct {
		Config struct{ Volumes map[string]struct{} }
	}
	if err := c.do(ctx, http.MethodGet, "/images/"+id+"/json", nil, nil, &image); err != nil && !isNotFound(err) {
		return nil, err
	}

	for dir := range image.Config.Volumes {
		dirs = append(dirs, path.Clean(dir))
	}

	return dirs, nil
}
