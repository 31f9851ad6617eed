package problem

// What keeps this host from all others. Each explains the next.
var (
	LinkDown = declare(Kind{
		Code: "link-down", Level: Fault,
		Cause:  "containers here reach no other host: link {link} {seen}",
		Remedy: "see its cable and the switch, or run {run}",
		Run:    "ip link set {link} up", On: Here,
		More: "A link that was set down has lost its routes: add the default route again, unless a network manager does.",
	})
	AddressLost = declare(Kind{
		Code: "address-lost", Level: Fault, Of: []Code{LinkDown},
		Cause:  "containers here reach no other host: this one has lost its address {address}, or its way out",
		Remedy: "see {run}: give link {link} that address and a default route, or set ADVERTISE to another one",
		Run:    "ip -brief address; ip route", On: Here,
		More: "See [which address a host takes](operating.md#the-underlay).",
	})
	AddressTwice = declare(Kind{
		Code: "address-twice", Level: Fault, Of: []Code{LinkDown},
		Cause:  "packets for this host go astray: the machine {seen} has its address {address}, too",
		Remedy: "give one of the two another address",
		More:   "The host asks its LAN once a minute. The switch knows at which port that MAC address is.",
	})
	RouterSilent = declare(Kind{
		Code: "router-silent", Level: Fault, Of: []Code{AddressLost, AddressTwice},
		Cause:  "containers here reach no other host: not even router {address} answers on link {link}",
		Remedy: "see that router, and the switch port and VLAN of this host; {run} shows who answers",
		Run:    "ip neigh show dev {link}", On: Here,
	})
	Alone = declare(Kind{
		Code: "alone", Level: Fault, Of: []Code{RouterSilent, Removed, Copied, KeyDiffers},
		Cause:  "containers here reach no other host: none answers this one",
		Remedy: "if the others run, see {run}, and let {port} pass",
		Run:    "nft list ruleset | grep -E 'table|chain|drop|reject'", On: Here,
		More: "Open [the ports](routing.md#ports-and-protocols-between-hosts). If all others are lost for good, see [voters](operating.md#voters).",
	})
)

// What keeps this host from some others.
var (
	RouteDead = declare(Kind{
		Code: "route-dead", Level: Fault, Event: "path", Of: []Code{RouterSilent},
		Cause:  "containers here do not reach those on {hosts}: router {address} on the way there is silent",
		Remedy: "see {run} here: start that router, or remove the route if it is wrong",
		Run:    "ip route get {to}", On: Here,
	})
	RouteMissing = declare(Kind{
		Code: "route-missing", Level: Fault, Event: "path", Of: []Code{RouterSilent},
		Cause:  "containers here do not reach those on {hosts}: no route of this host leads there",
		Remedy: "see {run} here: add a route, or remove the one that forbids the way",
		Run:    "ip route show to match {to}", On: Here,
	})
	HostOff = declare(Kind{
		Code: "host-off", Level: Warning, Event: "member", Of: []Code{Alone, RouteDead, RouteMissing},
		Cause:  "containers on {hosts} are out of reach: no answer from there since {since}",
		Remedy: "see whether it has power and network; if it runs, type {run} there",
		Run:    "isthmus doctor", On: There,
		More: "Its containers keep their addresses until it returns. If it is gone for good, [remove it](operating.md#removing-hosts).",
	})
	PluginOff = declare(Kind{
		Code: "plugin-off", Level: Warning, Event: "member", Of: []Code{Alone},
		Cause:  "isthmus is off on {hosts} since {since}: containers there go on, but learn of no new ones",
		Remedy: "type {run} on {hosts}",
		Run:    "isthmus doctor", On: There,
		More: "The machine answers, and refuses the connection or says nothing on it. " +
			"A firewall that rejects TCP 7950 looks the same, and so does another machine with the host's address.",
	})
	HostFiltered = declare(Kind{
		Code: "host-filtered", Level: Warning, Event: "member", Of: []Code{Alone, PortDropped},
		Cause:  "containers on {hosts} are out of reach since {since}: ping is answered, port {port} is not",
		Remedy: "see {run} on both ends, and let TCP and UDP port {port} pass",
		Run:    "nft list ruleset | grep -E 'table|chain|drop|reject'", On: Both,
		More: "Open [the ports](routing.md#ports-and-protocols-between-hosts). Another machine that took the host's address looks the same.",
	})
	// GossipSilent is no "member" event, which would be recorded at once: every host that restarts is in this state for a moment.
	GossipSilent = declare(Kind{
		Code: "gossip-silent", Level: Warning, Of: []Code{Alone, PortDropped, HostSilent, Translated},
		Cause:  "isthmus answers on {hosts}, but has not taken part in gossip since {since}",
		Remedy: "if that lasts for a minute, run {run} there, and allow TCP and UDP port {port} both ways",
		Run:    "isthmus status", On: There,
		More: "Containers there may be unreachable. The host may be starting or overloaded, or a firewall may let only one side connect.",
	})
)

// Why hosts that reach each other do not work together.
var (
	KeyDiffers = declare(Kind{
		Code: "key-differs", Level: Warning, Of: []Code{LinkDown},
		Cause:  "{odd} takes no part in the cluster: its key is another one than that of {others}",
		Remedy: "write what {run} prints on {member} into {file} on {odd}, and there run `{restart}`; containers go on",
		Run:    "isthmus invite --key", On: Both,
		More: "On the host with the odd key it is a fault. Of two hosts, the key of the voter counts. Where the key was given as `CLUSTER_KEY`, " +
			"[set that](settings.md#settings). A host also has an odd key if it was away for too long after [a new one](encryption.md#new-keys) was made, " +
			"and hosts of an early release may [count quotes](settings.md#the-key-file).",
	})
	KeyUnknown = declare(Kind{
		Code: "key-unknown", Level: Warning,
		Cause:  "{hosts} cannot join the cluster: that machine has another key, or none",
		Remedy: "see whose it is; only if it is yours, write what {run} prints here into its key file",
		Run:    "isthmus invite --key", On: Here, Harm: "lets a stranger into the cluster",
		More: "Then restart isthmus there. The line goes ten minutes after the last attempt.",
	})
	TwoClusters = declare(Kind{
		Code: "two-clusters", Level: Warning,
		Cause:  "{hosts} and this host refuse each other: that is in cluster {subject}, this in cluster {own}",
		Remedy: "correct JOIN; only if one cluster is to give up its networks, run {run} on its hosts",
		Run:    "isthmus reset", On: Both, Harm: "removes the networks of the host",
		More: "Both clusters go on meanwhile.",
	})
	ReleaseDiffers = declare(Kind{
		Code: "release-differs", Level: Warning,
		Cause:  "{hosts} and this host cannot talk: their releases are too far apart",
		Remedy: "see {run} on both, and upgrade the earlier one",
		Run:    "isthmus version", On: Both,
		More: "Containers keep their traffic during [an upgrade](operating.md#upgrading).",
	})
	NotIsthmus = declare(Kind{
		Code: "not-isthmus", Level: Warning,
		Cause:  "{hosts} takes no part in the cluster: what speaks from there is another program",
		Remedy: "if that is a host of yours, compare the port in JOIN with GOSSIP_PORT on both",
		More:   "A port scanner looks the same. The line goes ten minutes after the last attempt.",
	})
	JoinSilent = declare(Kind{
		Code: "join-silent", Level: Warning, Of: []Code{RouterSilent, KeyDiffers},
		Cause:  "this host is the only one of its cluster, though JOIN names others: {seen}",
		Remedy: "start isthmus on those, or correct JOIN",
	})
	NotJoined = declare(Kind{
		Code: "not-joined", Level: Warning, Of: []Code{RouterSilent, KeyDiffers},
		Cause:  "networks cannot be created here before this host has joined: {seen}",
		Remedy: "see {run} on the hosts in JOIN",
		Run:    "isthmus status", On: There,
		More: "Hosts need [TCP and UDP 7950](routing.md#ports-and-protocols-between-hosts), and each name in `JOIN` an address in DNS or `/etc/hosts`.",
	})
)

// Who this host is to its cluster.
var (
	Removed = declare(Kind{
		Code: "removed", Level: Fault,
		Cause:  "containers here reach no other host: this one was removed from the cluster",
		Remedy: "remove those containers, and run {run}: it joins as a new host",
		Run:    "isthmus reset", On: Here,
		More: "See [removing hosts](operating.md#removing-hosts).",
	})
	Copied = declare(Kind{
		Code: "copied", Level: Fault,
		Cause:  "containers here reach no other host: the state of this one was copied from another machine",
		Remedy: "only if this is a copy, run {run}; if it is that host on other hardware, `isthmus adopt`",
		Run:    "isthmus reset", On: Here, Harm: "makes a new host of it, without its networks and addresses",
		More: "See [restored and cloned machines](operating.md#restored-and-cloned-machines).",
	})
	Stranded = declare(Kind{
		Code: "stranded", Level: Warning,
		Cause:  "networks cannot be created here: the other hosts joined another cluster while this one was away",
		Remedy: "only if this host is to follow them and give up its networks, run {run}",
		Run:    "isthmus reset", On: Here, Harm: "removes the networks of the host",
	})
	NotAdmitted = declare(Kind{
		Code: "not-admitted", Level: Warning, Of: []Code{Alone},
		Cause:  "networks cannot be created here, since the cluster does not let this host in: {seen}",
		Remedy: "if that lasts for a minute, compare {run} here and on a voter",
		Run:    "isthmus status", On: Both,
	})
	NameTwice = declare(Kind{
		Code: "name-twice", Level: Warning,
		Cause:  "commands and options cannot tell hosts apart: {seen} are all called {subject}",
		Remedy: "set another NODE_NAME on all but one of them",
		More: "See [how](settings.md#settings). Until then the cluster does not let the later one create networks, " +
			"and `isthmus node rm` takes their ids.",
	})
	FormerSelf = declare(Kind{
		Code: "former-self", Level: Warning,
		Cause:  "this host was installed anew; its former self, {subject}, still holds {blocks} address blocks",
		Remedy: "only if none of the containers of {subject} runs any more, run {run}",
		Run:    "isthmus node rm {subject} --dead", On: Here, Harm: "gives the addresses of running containers to others",
		More: "See [hosts that return](operating.md#hosts-that-return).",
	})
)

// What keeps this host from the registry.
var (
	// VotersAway stands beside the line of its hosts, since it has a remedy of its own. A host that is cut off has RegistryAway instead.
	// It names all the voters also where it is told host by host, as in events: one that is lost is no reason to recover.
	VotersAway = declare(Kind{
		Code: "voters-away", Level: Warning, Of: []Code{Alone}, General: true,
		Cause:  "networks cannot be created or changed, though containers go on: no answer from voters {voters}",
		Remedy: "start them, or mend the way there; only if {voters} are lost for good, run {run}",
		Run:    "isthmus recover", On: Here, Harm: "makes a second registry, which gives out the same addresses, if they still run",
		More: "See [voters](operating.md#voters).",
	})
	RegistryAway = declare(Kind{
		Code: "registry-away", Level: Warning, Of: []Code{HostSilent, HostFiltered, Translated, Unheard}, General: true,
		Cause:  "networks cannot be created or changed, though containers go on: {seen}",
		Remedy: "if that lasts for a minute, see {run} on the voters",
		Run:    "isthmus status", On: There,
		More: "`isthmus status` names the [voters](operating.md#voters).",
	})
	RegistryBehind = declare(Kind{
		Code: "registry-behind", Level: Warning,
		Cause:  "this host misses new networks and removed hosts: its copy of the cluster state is behind ({seen})",
		Remedy: "check {run} for a hung disk; otherwise check the load here and the path to the leader",
		Run:    "dmesg | tail", On: Here,
		More: "The host catches up by itself once the cause is gone. Until then, it may accept traffic from a removed host. " +
			"If you find no cause, restart the plugin; containers keep running. See [stale copies](operating.md#stale-copies).",
	})
	RegistryUnsaved = declare(Kind{
		Code: "registry-unsaved", Level: Warning, Of: []Code{DiskFull},
		Cause:  "this host would forget new networks at a restart: {seen}",
		Remedy: "see whether its disk is full or read-only: {run} tells",
		Run:    "isthmus doctor", On: Here,
	})
)
