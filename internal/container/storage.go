package container

import (
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/choice"
)

// ReplicaLabel marks a container whose name may lead to several hosts although it has local data.
const ReplicaLabel = "isthmus.replica"

// Storage is the name of a local volume, or the path of a bind mount on the host.
type Storage string

var anonymousName = regexp.MustCompile(`^[0-9a-f]{64}$`)

// IsVolume reports whether Docker manages the storage.
func (s Storage) IsVolume() bool { return !path.IsAbs(string(s)) }

// IsAnonymous reports whether the storage is a volume that Docker has named.
func (s Storage) IsAnonymous() bool { return len(s) == 64 && anonymousName.MatchString(string(s)) }

// IsReplica reports whether the user has declared the container to be one of several replicas.
func (c *Report) IsReplica() bool {
	value, isSet := c.Labels[ReplicaLabel]
	if !isSet {
		return c.origin() == swarmTask // Swarm starts only the replicas that the user has requested.
	}

	word, _ := choice.Of(value, "off", "on")

	return word == "on" || value == ""
}

// IsDisposable reports whether a directory of a container is meant for temporary files, sockets, logs or caches. The images of many
// stateless services declare volumes there.
func IsDisposable(dir string) bool {
	return isBelow(dir, "/tmp", "/var/tmp", "/run", "/var/run", "/var/log", "/var/cache")
}

// IsDataDirectory reports whether a directory of a container conventionally holds the data of its own server.
func IsDataDirectory(dir string) bool {
	isOfEngine := isBelow(dir, "/var/lib/docker", "/var/lib/containerd") // Monitoring agents mount these on every host.

	return !isOfEngine && (isBelow(dir, "/var/lib", "/var/opt") || path.Base(dir) == "data")
}

func isBelow(dir string, parents ...string) bool {
	return slices.ContainsFunc(parents, func(parent string) bool { return strings.HasPrefix(dir+"/", parent+"/") })
}
