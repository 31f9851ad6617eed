package container

import (
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// When Compose recreates a network, it connects the existing containers without their aliases (pkg/compose/executor_ops.go).

// HasLostServiceName reports whether the name of the container's service stopped resolving to it when Compose recreated the
// network. In a network that is older than the container, a user has connected the container.
func (c *Report) HasLostServiceName() bool {
	return c.origin() == composeReplica && c.IsNetworkNewer && c.isConnectedWithoutName() && !c.isNamedInOption()
}

// isConnectedWithoutName reports whether the container lacks its service name in a network of its own project, because it was
// connected without any alias. When Compose creates a container, the container name is always the first alias, even with
// use_service_name_alias: false. Before API 1.45, the engine appends the short ID and the host name.
func (c *Report) isConnectedWithoutName() bool {
	hasRequestedAlias := len(c.Aliases) > 0 && c.Aliases[0] != cluster.ShortID(c.Container)
	isOwnNetwork := c.NetworkLabels[cluster.ComposeProject] == c.Labels[cluster.ComposeProject]

	return isOwnNetwork && !hasRequestedAlias && !c.hasName(c.Labels[ComposeService])
}

// ReaderKeyPrefix is the start of the network option labels.NAME.
const ReaderKeyPrefix = "labels."

// isNamedInOption reports whether the network has an address for the container's Compose service, or makes that service a reader.
func (c *Report) isNamedInOption() bool {
	service := c.Labels[ComposeService]

	for key := range c.NetworkOptions {
		if strings.EqualFold(key, vip.KeyPrefix+service) || strings.EqualFold(key, ReaderKeyPrefix+service) {
			return true
		}
	}

	return false
}
