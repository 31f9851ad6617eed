package cluster

// ComposeProject is the label in which Compose stores the project of a container or a network.
const ComposeProject = "com.docker.compose.project"

// ShortID truncates the ID of a container, a network or an endpoint to 12 characters, as the Docker CLI does.
func ShortID(id string) string { return id[:min(len(id), 12)] }
