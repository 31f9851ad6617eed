package container

// Attachment says that a container, running or stopped, is configured to use a network.
type Attachment struct {
	Container, Name       string // ID and name of the container
	Network, NetworkName  string // both empty in the one entry that each container has; only the ID is empty for an unknown network
	Endpoint              string // empty until the container has started
	ComposeKey            string // of the network
	IsInternal, IsIngress bool   // of the network
	IsCompose             bool   // the container has the labels of a Compose service
	IsNew                 bool   // the container has not run since it was connected to the network
}
