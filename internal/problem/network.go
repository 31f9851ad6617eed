package problem

// What keeps the containers of a network from those on other hosts.
var (
	HostCut = declare(Kind{
		Code: "host-cut", Level: Fault, Of: []Code{Removed, Copied},
		Cause:  "containers of this host are cut off from other hosts: {seen}",
		Remedy: "if that lasts for a minute, see by {run} whether this host reaches the others",
		Run:    "isthmus members", On: Here,
		More: "The host was [removed](operating.md#removing-hosts), or is [a clone or restored](operating.md#restored-and-cloned-machines). " +
			"Running containers recover without a restart once the cluster confirms their addresses.",
	})
	HostRemoved = declare(Kind{
		Code: "host-removed", Level: Warning,
		Cause:  "containers on {hosts} {become}: that host was removed from the cluster",
		Remedy: "run {run} on {hosts}, which joins anew then",
		Run:    "isthmus reset", On: There,
		More: "No other host can keep its containers out of a LAN. See [removing hosts](operating.md#removing-hosts).",
	})
	HostUnconfirmed = declare(Kind{
		Code: "host-unconfirmed", Level: Warning, Of: []Code{HostSilent},
		Cause:  "containers on {hosts} {become}: it has not confirmed its addresses since the registry was rebuilt",
		Remedy: "if that lasts for a minute, type {run} on {hosts}",
		Run:    "isthmus status", On: There,
	})
	HostAddressless = declare(Kind{
		Code: "host-addressless", Level: Fault,
		Cause:  "containers here do not reach those on {hosts}: it does not say its address",
		Remedy: "type {run} on {hosts}",
		Run:    "isthmus status", On: There,
	})
	HostSameAddress = declare(Kind{
		Code: "host-same-address", Level: Fault,
		Cause:  "containers here do not reach those on {hosts}: it says that it has this host's address {address}",
		Remedy: "set ADVERTISE on {hosts} to its own address",
		More:   "See [how to change a setting](settings.md#settings).",
	})
	HostOtherFamily = declare(Kind{
		Code: "host-other-family", Level: Fault,
		Cause:  "containers here do not reach those on {hosts}: its address {address} is not of the family of {own}",
		Remedy: "set ADVERTISE to addresses of one family, IPv4 or IPv6, on all hosts",
		More:   "See [how to change a setting](settings.md#settings).",
	})
	HostKeyless = declare(Kind{
		Code: "host-keyless", Level: Fault, Of: []Code{HostSilent},
		Cause:  "containers here do not reach those on {hosts}: it has no keys for the encryption yet",
		Remedy: "if that lasts for a minute, type {run} on {hosts}",
		Run:    "isthmus status", On: There,
	})
	NoRelay = declare(Kind{
		Code: "no-relay", Level: Fault, Of: []Code{Alone},
		Cause:  "containers here do not reach those on {hosts}: both hosts are behind routers, and no third one helps",
		Remedy: "start a host in the cluster that both can connect to",
		More:   "That host [passes packets on](encryption.md#behind-a-router), which it cannot read.",
	})
	NotEncrypted = declare(Kind{
		Code: "not-encrypted", Level: Fault,
		Cause:  "containers here reach no other host: this one is behind a router, and the network is not encrypted",
		Remedy: "only if its containers may stop, create the network anew with -o encrypt=wireguard on all hosts",
		Harm:   "stops the containers of that network",
		More:   "Only encrypted tunnels [pass a router](encryption.md#behind-a-router).",
	})
	NetworkUnagreed = declare(Kind{
		Code: "network-unagreed", Level: Warning, Of: []Code{VotersAway, RegistryAway},
		Cause:  "it works here, but the cluster does not know that this host has it: {seen}",
		Remedy: "if that lasts while {run} shows all voters, create it as the other hosts have it",
		Run:    "isthmus members", On: Here,
		More: "Hosts [must agree](settings.md#what-hosts-must-agree-about) about subnets and options.",
	})
	ModeUnknown = declare(Kind{
		Code: "mode-unknown", Level: Fault,
		Cause:  "the network is left as it is: only a later release knows its mode, {subject}",
		Remedy: "upgrade isthmus on this host",
		More:   "See [upgrading](operating.md#upgrading).",
	})
	KernelRefuses = declare(Kind{
		Code: "kernel-refuses", Level: Fault, Of: []Code{LinkDown},
		Cause:  "containers here may lack links, routes or rules: the kernel refuses: {seen}",
		Remedy: "if that lasts for a minute, run {run}, which looks for missing modules and taken ports",
		Run:    "isthmus doctor", On: Here,
	})
)

// What is wrong with the size of packets.
var (
	PathNarrow = declare(Kind{
		Code: "path-narrow", Level: Warning, Of: []Code{HostSilent},
		Cause:  "big packets to {hosts} get lost: the path there carries {subject} bytes, and links say {links}",
		Remedy: "run {run} here, and at each boot; networks follow within seconds",
		Run:    "ip link set {link} mtu {subject}", On: Here,
		More: "Overlays make do with a smaller MTU meanwhile; what the hosts themselves send does not. One end of the path is enough. " +
			"A switch or router that carries what the links say mends it, too ([more](operating.md#the-paths-mtu)).",
	})
	PathSmall = declare(Kind{
		Code: "path-small", Level: Warning, Of: []Code{HostSilent},
		Cause:  "big packets to {hosts} get lost: the path there carries {subject} bytes, and links say {links}",
		Remedy: "have the switches, routers and tunnels on the way carry {links} bytes",
		More: "This stands for `path-narrow` where no link is to be lowered: one with less than 1280 bytes would lose its IPv6 addresses, " +
			"or the host's address is not on the link that leads there ([more](operating.md#the-paths-mtu)).",
	})
	MTUFixed = declare(Kind{
		Code: "mtu-fixed", Level: Fault, Of: []Code{HostSilent},
		Cause:  "big packets get lost: -o mtu={mtu} needs {needs} bytes between hosts, and {way} carries {carries}",
		Remedy: "have it carry {needs}; only if it cannot, create the network anew on all hosts with -o mtu={fits}",
		Harm:   "stops the containers of that network",
		More:   "A lower MTU of a link does not help here. A network without `-o mtu` [follows the path](operating.md#the-paths-mtu) by itself.",
	})
	MTUIPv6 = declare(Kind{
		Code: "mtu-ipv6", Level: Fault, Of: []Code{HostSilent},
		Cause:  "big packets get lost: IPv6 needs {needs} bytes between hosts, and {way} carries {carries}",
		Remedy: "have it carry {needs}; only if it cannot, create the network anew on all hosts without IPv6",
		Harm:   "stops the containers of that network",
		More:   "A lower MTU of a link does not help here: IPv6 takes [no less than 1280 bytes](operating.md#the-paths-mtu) in containers.",
	})
)

// What is wrong with the addresses that this host hands out.
var (
	NoAddresses = declare(Kind{
		Code: "no-addresses", Level: Fault, Event: "address", Of: []Code{Alone, DiskFull, DiskReadOnly},
		Cause:  "new containers here may get no address: {seen}",
		Remedy: "see {run} for who has the addresses; it ends when this host gets some",
		Run:    "isthmus ipam", On: Here,
	})
	BlockTwice = declare(Kind{
		Code: "block-twice", Level: Fault, Event: "address",
		Cause:  "containers here and on {hosts} may have the same addresses: both hosts keep some of {address}",
		Remedy: "see {run} on both ends, and restart the containers that have an address twice",
		Run:    "isthmus endpoints", On: Both,
		More: "It is told for an hour.",
	})
	BlockRefused = declare(Kind{
		Code: "block-refused", Level: Fault, Event: "address",
		Cause:  "containers here get no addresses of {address}: it was granted to this host, but {hosts} keeps some",
		Remedy: "see {run} on {hosts}; this host gave it back, and takes others",
		Run:    "isthmus status", On: There,
		More: "It is told for an hour.",
	})
	AddressTaken = declare(Kind{
		Code: "address-taken", Level: Fault, Event: "address", Of: []Code{ContainerCut},
		Cause:  "the container with {address} is cut off: the cluster took that address from this host",
		Remedy: "find it with {run}, and restart it: it gets another one",
		Run:    "isthmus endpoints", On: Here,
	})
	AddressUnleased = declare(Kind{
		Code: "address-unleased", Level: Fault, Event: "address", Of: []Code{ContainerCut},
		Cause:  "the container with {address} reaches no other host: this host could not lease that address{why}",
		Remedy: "find it with {run}, and restart it: it gets another one",
		Run:    "isthmus endpoints", On: Here,
	})
	AddressFound = declare(Kind{
		Code: "address-found", Level: Fault, Event: "address",
		Cause:  "a running container has {address}, which this host did not remember: its disk lost something",
		Remedy: "see {run}; it counts as used now, and this is told for an hour",
		Run:    "isthmus endpoints", On: Here,
	})
	AddressOnLAN = declare(Kind{
		Code: "address-on-lan", Level: Warning, Event: "address",
		Cause:  "no container here gets {address}: it is in use on the LAN by {seen}",
		Remedy: "keep the cluster off it with --ip-range or --aux-address, or free it there",
	})
	DHCPLate = declare(Kind{
		Code: "dhcp-late", Level: Warning, Event: "address", Of: []Code{LinkDown},
		Cause:  "{who} may lose {address}, which is not renewed: {seen}",
		Remedy: "look at DHCP server {server}; the address is good {until}",
	})
	DHCPLost = declare(Kind{
		Code: "dhcp-lost", Level: Warning, Event: "address",
		Cause:  "{who} may share {address} with another machine: it belongs to the server again: {seen}",
		Remedy: "look at DHCP server {server}, which isthmus goes on asking; for another address, {how}",
	})
	DHCPMACRefused = declare(Kind{
		Code: "dhcp-mac-refused", Level: Warning, Event: "address",
		Cause:  "{who} has {address}, which DHCP server {server} refuses for its MAC {mac}",
		Remedy: "pass its reserved address as --ip, or recreate the network with --ipam-driver isthmus-dhcp",
	})
	ContainerWaiting = declare(Kind{
		Code: "container-waiting", Level: Fault, Event: "container", Of: []Code{ParentMissing, ParentDown, ParentUnplugged, LinkDown},
		Cause:  "container {container} is not running, because its start failed: {seen}",
		Remedy: "resolve that cause; isthmus retries the start as long as the container has a restart policy",
	})
)

// unnamed is what the manual says wherever a remedy names a container.
const unnamed = " Where the engine has not told the container's name, the line has an id in its place: `isthmus endpoints --json` shows whose it is."

// What is wrong with single containers.
var (
	ContainerTwice = declare(Kind{
		Code: "container-twice", Level: Fault,
		Cause:  "others reach only one of {other} and {container} on {host}: both have the address {address}",
		Remedy: "run {run} on {host}: it gets another one",
		Run:    "docker restart {container}", On: There,
		More: "If both have it by `--ip` or `--mac-address`, create one of them with another one." + unnamed,
	})
	ContainerCut = declare(Kind{
		Code: "container-cut", Level: Fault, Of: []Code{NetworkUnknown}, // whose container would not start again
		Cause:  "container {container} reaches nobody: its address {address} belongs to {holder} by now",
		Remedy: "run {run}: it gets another one",
		Run:    "docker restart {container}", On: Here,
		More: "This host lost the address, as after it was [removed or restored](operating.md#restored-and-cloned-machines)." + unnamed,
	})
	ContainerIgnored = declare(Kind{
		Code: "container-ignored", Level: Warning,
		Cause:  "containers here do not reach {container} on {hosts}: its address {address} belongs to {holder}",
		Remedy: "run {run} on {hosts}: it gets another one",
		Run:    "docker restart {container}", On: There,
		More: "That host uses an address which the cluster has not given to it, so nobody sends to it there." + unnamed,
	})
	ContainerUncut = declare(Kind{
		Code: "container-uncut", Level: Fault,
		Cause:  "container {container} may have the address of another one, and cannot be cut off: {seen}",
		Remedy: "run {run}: it gets another address",
		Run:    "docker restart {container}", On: Here,
	})
	ContainerUnknown = declare(Kind{
		Code: "container-unknown", Level: Fault,
		Cause:  "container {container} is left alone with {link} ({address}): isthmus lost its state, or it was set back",
		Remedy: "run {run}",
		Run:    "docker restart {container}", On: Here,
		More: "It keeps its connections, but does not get its interface back if that is lost." + unnamed,
	})
	NetworkUnknown = declare(Kind{
		Code: "network-unknown", Level: Fault,
		Cause:  "container {container} is left alone with {link} ({address}): isthmus lost all it knew of that network",
		Remedy: "it goes on as it is; only if it may stop, remove it and its network, and create both again",
		Harm:   "removes the container",
		More:   "The state of isthmus was lost or set back, and Docker does not tell of a network twice.",
	})
	InterfaceLost = declare(Kind{
		Code: "interface-lost", Level: Fault,
		Cause:  "container {container} lacks its interface {link}, which cannot be made again: {seen}",
		Remedy: "run {run}",
		Run:    "docker restart {container}", On: Here,
	})
	PortLost = declare(Kind{
		Code: "port-lost", Level: Fault,
		Cause:  "container {container} lost its port {port}: {seen}",
		Remedy: "end the program that has it ({run}), or give the host its address back",
		Run:    "ss -ltunp sport = :{number}", On: Here,
		More: "Another program took the port while isthmus was off, or the host lost the address of `-p ADDRESS:PORT:PORT`. " +
			"The container gets the port back as soon as it is free.",
	})
	SandboxesUnshared = declare(Kind{
		Code: "sandboxes-unshared", Level: Fault,
		Cause:  "containers here do not find those of other hosts by name: isthmus does not see their namespaces",
		Remedy: "remove MountFlags= from docker.service and restart it; if it has none, run {run}",
		Run:    "mount --make-rshared /; docker plugin disable -f isthmus; docker plugin enable isthmus", On: Here,
		More: "Nor do they get an interface back that was lost. systemd shares all mounts by itself; on other hosts, " +
			"run `mount --make-rshared /` at each boot before the engine starts.",
	})
	SandboxesElsewhere = declare(Kind{
		Code: "sandboxes-elsewhere", Level: Fault,
		Cause:  "containers here do not find those of other hosts by name: their namespaces are in {subject}",
		Remedy: "run {run}",
		Run:    "docker plugin disable -f isthmus; docker plugin set isthmus sandboxes.source={subject}; docker plugin enable isthmus", On: Here,
		More: "Nor do they get an interface back that was lost. The engine runs with an `--exec-root` of its own, " +
			"and a plugin sees no other directory than its settings name.",
	})
)

// What is wrong with a network in a LAN, or in a VXLAN with other machines.
var (
	ParentMissing = declare(Kind{
		Code: "parent-missing", Level: Fault,
		Cause:  "its containers here are cut off: parent {link} does not exist on this host",
		Remedy: "see {run}, and bring that link back, or give it that name again",
		Run:    "ip -br link", On: Here,
		More: "Containers get their interfaces back when it returns. Where hosts differ, `-o parent.HOST=` names [the parent](lan.md#parents) of each.",
	})
	ParentDown = declare(Kind{
		Code: "parent-down", Level: Fault, Of: []Code{LinkDown},
		Cause:  "its containers here are cut off: parent {link} is down",
		Remedy: "run {run}",
		Run:    "ip link set {link} up", On: Here,
	})
	ParentUnplugged = declare(Kind{
		Code: "parent-unplugged", Level: Fault, Of: []Code{LinkDown},
		Cause:  "its containers reach nobody outside of this host: parent {link} has no carrier",
		Remedy: "see its cable and the switch",
	})
	ParentNarrow = declare(Kind{
		Code: "parent-narrow", Level: Fault,
		Cause:  "its containers have a smaller MTU than {mtu}: parent {link} carries {carries} bytes",
		Remedy: "if the LAN carries that much, run {run}",
		Run:    "ip link set {base} mtu {needs}", On: Here,
		More: "If it does not, create the network with a lower `-o mtu`, or with none.",
	})
	ParentWithoutIPv6 = declare(Kind{
		Code: "parent-without-ipv6", Level: Fault,
		Cause:  "its containers have no IPv6: parent {link} carries {carries} bytes, and IPv6 needs 1280",
		Remedy: "if the LAN carries that much, run {run}",
		Run:    "ip link set {base} mtu {needs}", On: Here,
		More: "If it does not, create the network without an IPv6 subnet.",
	})
	ParentFilters = declare(Kind{
		Code: "parent-filters", Level: Warning,
		Cause:  "its containers may reach nobody: parent {link} is of {where}, whose switch drops frames of other MACs",
		Remedy: "allow promiscuous mode, forged transmits and MAC changes there, or use mode ipvlan or vxlan",
		More:   "isthmus cannot see whether that was allowed. With ipvlan, containers have the MAC of the host.",
	})
	ParentUnfit = declare(Kind{
		Code: "parent-unfit", Level: Fault,
		Cause:  "no container can join it here, and Docker is told: {seen}",
		Remedy: "undo what changed at {link}; only if that is to stay, create the network anew as that says",
		Harm:   "stops the containers of that network on this host",
		More:   "The [parent](lan.md#parents) would be refused by now: somebody made it a port of a bridge, or uses it in another way.",
	})
	VTEPsUnresolved = declare(Kind{
		Code: "vteps-unresolved", Level: Warning,
		Cause:  "other machines in it are still sought at their last addresses: {seen}",
		Remedy: "have DNS answer for the names of -o vteps, or add them to /etc/hosts",
	})
)
