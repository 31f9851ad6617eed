package cluster

import "maps"

// UpdateVersion is the log version that introduced UpdateShared.
const UpdateVersion = 3

// UpdateShared replaces the options of a shared network. It is rejected with Contradiction if the network has changed since
// the sender read it, or if one of the service addresses is not reserved.
type UpdateShared struct {
	Network  uint32 `json:"network"`
	ID       string `json:"id"`       // expected Shared.ID
	Revision uint64 `json:"revision"` // expected Shared.Revision

	Options  map[string]string `json:"options"`
	Def      Definition        `json:"definition"`         // only MTU, Encrypt, Fallback and RouteTo are used
	Named    []string          `json:"named,omitempty"`    // see Shared.NamedAt
	Services []Reserve         `json:"services,omitempty"` // the new service addresses
}

// ApplyTo returns a shared network as it is after the update, except that a new VXLAN fallback has no VNI yet.
func (u UpdateShared) ApplyTo(n Network, revision uint64) Network {
	shared := *n.Shared
	shared.Options = u.Options
	shared.Revision = revision

	if len(u.Named) > 0 {
		shared.NamedAt = map[string]uint64{}
		maps.Copy(shared.NamedAt, n.Shared.NamedAt)
	}
	for _, option := range u.Named {
		shared.NamedAt[option] = revision
	}

	if u.Def.Fallback != n.Def.Fallback {
		n.Def.VNI = 0
	}

	n.Shared = &shared
	n.Def.MTU = u.Def.MTU
	n.Def.Encrypt = u.Def.Encrypt
	n.Def.Fallback = u.Def.Fallback
	n.Def.RouteTo = u.Def.RouteTo

	return n
}

// IsUpdatable reports whether the cluster state is the only source of the network's options. Compose recreates its
// networks from a file, which would undo an update.
func (n Network) IsUpdatable() bool {
	return n.Shared != nil && n.Shared.Labels[ComposeProject] == ""
}
