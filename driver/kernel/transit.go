package kernel

// The guards in this file keep a host from becoming a router when isthmus enables forwarding on it. Transit traffic is
// traffic that is routed between two third-party interfaces.
//
// Plans never contain these guards. The Kernel derives them from the Gateways, the Uplinks and the sysctls, and a dump
// contains one only while it must be added, removed or repaired.
const (
	// DropTransit4 drops the IPv4 transit traffic that arrives on Dev (table inet isthmus, chain transit). It is also the
	// only record that isthmus, and not the operator, enabled forwarding on Dev.
	DropTransit4 GuardRule = "drop-transit4"
	// DropTransit6 is the equivalent of DropTransit4 for IPv6. Dev is AllLinks if forwarding was enabled globally.
	DropTransit6 GuardRule = "drop-transit6"
	// KnownBridge subjects the third-party bridge Dev to the other two guards, except for its bridged frames. Bridges
	// without this guard are exempt, because Docker may create one and enable forwarding while the plugin is stopped.
	KnownBridge GuardRule = "known-bridge"
)

// AllLinks is the name under which sysctls apply to all interfaces. No interface can have this name.
const AllLinks = "all"

// IsTransit reports whether g is one of the guards against transit traffic.
func (g Guard) IsTransit() bool {
	return g.Rule == DropTransit4 || g.Rule == DropTransit6 || g.Rule == KnownBridge
}
