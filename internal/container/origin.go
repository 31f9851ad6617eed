package container

import (
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Labels that Compose and Swarm put on their containers. A label alone proves nothing, because a container inherits the
// labels of its image, and docker commit copies the labels of a container into the image.
const (
	ComposeService = "com.docker.compose.service"
	ComposeHash    = "com.docker.compose.config-hash"

	composeImage     = "com.docker.compose.image" // a digest of the image, which the image itself cannot contain
	composeIsOneOff  = "com.docker.compose.oneoff"
	composeHookStage = "com.docker.compose.hook"

	swarmService = "com.docker.swarm.service.name"
	swarmTaskID  = "com.docker.swarm.task.id"
	swarmStack   = "com.docker.stack.namespace"
)

// origin is the way in which a container was created.
type origin uint8

const (
	standalone     origin = iota // docker run
	composeReplica               // docker compose up
	composeOneOff                // docker compose run
	composeHook                  // pre_start
	swarmTask
)

func (c *Report) origin() origin {
	isFromService := c.owns(composeImage) || c.owns(ComposeHash) || c.owns(composeIsOneOff)

	switch {
	case c.owns(swarmTaskID):
		return swarmTask
	case isFromService && c.Labels[composeIsOneOff] == "True":
		return composeOneOff
	case isFromService:
		return composeReplica
	case c.owns(composeHookStage) || c.resemblesHook():
		return composeHook
	}

	return standalone
}

// Task returns the ID of the Swarm task that the container runs, or "".
func (c *Report) Task() string {
	if c.origin() != swarmTask {
		return ""
	}

	return c.Labels[swarmTaskID]
}

// GuestNames returns the names that identify the replicas of a container in the network namespace of another container. Such a
// guest has no DNS names.
func (c *Report) GuestNames() []string {
	if c.Labels[composeIsOneOff] != "False" {
		return []string{c.Name}
	}

	return Distinct([]string{c.Name, c.Labels[ComposeService]})
}

// DependsOnLabels reports whether the container may have other names than Docker gives it. Most containers do not, which
// saves the requests for their images and networks.
func (c *Report) DependsOnLabels() bool {
	isOneOff := c.Labels[composeIsOneOff] == "True"
	lacksAlias := c.Labels[composeIsOneOff] == "False" && !c.hasName(c.Labels[ComposeService])
	mayBeHook := c.Labels[composeHookStage] != "" || c.resemblesHook()

	return c.Labels[swarmTaskID] != "" || isOneOff || lacksAlias || mayBeHook
}

// owns reports whether a label was set on the container itself.
func (c *Report) owns(label string) bool {
	if c.Labels[label] == "" {
		return false
	}
	if c.ImageLabels != nil {
		return c.Labels[label] != c.ImageLabels[label]
	}

	// Without the image, the names that Swarm and Compose generate are the only evidence.
	if label == swarmTaskID || label == swarmStack {
		return strings.HasSuffix(c.Name, "."+c.Labels[swarmTaskID])
	}

	return strings.HasPrefix(c.Name, c.Labels[cluster.ComposeProject]+"-"+c.Labels[ComposeService]+"-") || slices.Contains(c.Aliases, c.Name)
}

// resemblesHook recognizes the hooks of Compose before 5.5.1, which have no label of their own. A hook has the service name
// as its second alias, and mounts the volumes of a replica by its full ID (pkg/compose/pre_start.go).
func (c *Report) resemblesHook() bool {
	hasAlias := len(c.Aliases) > 1 && c.Aliases[1] == c.Labels[ComposeService]
	isFullID := func(source string) bool { return len(source) == len(c.Container) }

	return hasAlias && slices.ContainsFunc(c.VolumesFrom, isFullID)
}
