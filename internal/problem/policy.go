package problem

// Problems with the options allow_from and allow_to.
var (
	PolicyStale = declare(Kind{
		Code: "policy-stale", Level: Fault,
		Cause:  "The network policy of {container} cannot be updated, so its rules may be outdated or missing: {seen}.",
		Remedy: "Wait 15 seconds for isthmus to retry. Only if the problem persists, restart the container.",
		Harm:   "The container restarts, and stays stopped if its policy cannot be enforced.",
		More:   "See [network policy](policy.md).",
	})
	PolicyUnguarded = declare(Kind{
		Code: "policy-unguarded", Level: Warning,
		Cause:  "A program with the capability NET_RAW in {containers} can bypass a network policy: {subject}.",
		Remedy: "Make sure that these containers have `cap_drop: [NET_RAW]`. This warning remains, because isthmus does not check capabilities.",
		More:   "See [the limits of network policy](policy.md#limits), and [locked memory](kernel-objects.md#locked-memory) if the message names that limit.",
	})
	PolicyDomain = declare(Kind{
		Code: "policy-domain", Level: Warning,
		Cause:  "The name {subject} in the network policy of {containers} matches no container, and allow lists do not resolve external domains.",
		Remedy: "Only if the name is an external domain, replace it with addresses, subnets or a proxy container. Otherwise, start the container with that alias.",
		Harm:   "The policy allows more connections, and a container restarts if you recreate it.",
		More: "isthmus reports a name with a dot after a minute, unless the name has matched a container since the plugin started. " +
			"See [external domains](policy.md#external-domains).",
	})
	PolicyLost = declare(Kind{
		Code: "policy-lost", Level: Warning,
		Cause:  "Container {container} was connected to the network {subject} without its allow lists, so isthmus applies {seen}.",
		Remedy: "Only if its data is in volumes, recreate the container. With Compose, run `docker compose up -d --force-recreate --no-deps SERVICE` in the directory of the project.",
		Harm:   "The containers of the service restart, and lose the files outside their volumes.",
		More:   "See [Compose and network policy](policy.md#compose).",
	})
	PolicyUnenforced = declare(Kind{
		Code: "policy-unenforced", Level: Warning,
		Cause:  "Container {container} is no longer in the isthmus network {subject}, so nothing enforces {seen}.",
		Remedy: "Check the network's driver in the Compose file. Only if the container's data is in volumes, run `docker compose up -d --force-recreate --no-deps SERVICE` in its project.",
		Harm:   "The containers of the service restart, and lose the files outside their volumes.",
		More:   "See [Compose and network policy](policy.md#compose).",
	})
	PolicyDropped = declare(Kind{
		Code: "policy-dropped", Level: Fault,
		Cause:  "Container {container}, which Compose {seen} created, lacks an allow list that its Compose file {subject} contains.",
		Remedy: "First {step}. Only if the container's data is in volumes, run `docker compose up -d --force-recreate --no-deps {service}` in its project.",
		Harm:   "The containers of the service restart, and lose the files outside their volumes. Before Docker Engine 28, containers with an allow list do not start.",
		More: "Only `isthmus doctor` reports this problem. With Compose 2.27.1 or later, the usual cause is an edit that is not applied yet. " +
			"See [Compose and network policy](policy.md#compose).",
	})
	PolicyUnsupported = declare(Kind{
		Code: "policy-unsupported", Level: Fault,
		Cause:  "The network's new default allow lists do not protect the containers on this host, which keep the previous policy: {seen}.",
		Remedy: "Upgrade or start Docker, or change the setting that the message names. isthmus then applies the lists within 30 seconds.",
		Update: "Upgrade or start Docker, or change the setting that the message names. Only if no host needs the new lists, run {update} instead.",
		More:   "The host was absent during a [forced update](update.md#exit-status). It has adopted the other options, and its containers can restart.",
	})
	OptionUnapplied = declare(Kind{
		Code: "option-unapplied", Level: Warning,
		Cause:  "The option {subject} does not work in this network: {seen}.",
		Remedy: "Only if the containers can stop, {equivalent}. To change an option, create the network again.",
		Harm:   "The containers of the network must stop, and connections that the option forbids no longer work.",
		More:   "If you do not need the option, create the network without it. See [existing networks](bridge.md#existing-networks).",
	})
	GatewayHeld = declare(Kind{
		Code: "gateway-held", Level: Warning,
		Cause: "The containers still use docker_gwbridge, because the chain {subject} would otherwise {seen} for that bridge or {bridge}.",
		Remedy: "Write the same rule for {subnet} or for is-* (is-+ in iptables and ufw), or delete the rule. " +
			"To keep the bridge, create the network with -o gateway=docker.",
		More: "The containers keep their traffic and their protection, and isthmus checks the rules again every 10 seconds. " +
			"If firewalld lacks the zone for isthmus, the remedy is that of `firewalld-forward`. " +
			"See [rules for docker_gwbridge](firewall.md#rules-for-docker_gwbridge).",
	})
	DaemonHidden = declare(Kind{
		Code: "daemon-config-hidden", Level: Warning,
		Cause: "Without CAP_SYS_PTRACE, the plugin cannot read Docker's configuration file {subject}, which is outside /etc and may restrict new networks.",
		Remedy: "Run `isthmus setup`, which adds that capability if Docker has it. " +
			"Otherwise, copy the file to {copy}, and update the copy whenever the file changes.",
		More: "The effects are those of `daemon-config-unreadable`.",
	})
	DaemonUnreadable = declare(Kind{
		Code: "daemon-config-unreadable", Level: Warning,
		Cause:  "The plugin cannot read Docker's configuration file {subject}, which may restrict new networks: {seen}.",
		Remedy: "Repair the file. The plugin needs no restart.",
		More: "If the plugin has read the file since Docker started, it keeps those settings. Otherwise, it refuses to create networks, except LAN networks. " +
			"Existing networks keep working. See the [settings of daemon.json](bridge.md#options) that isthmus applies.",
	})
	PolicyDiffers = declare(Kind{
		Code: "policy-differs", Level: Warning, CausedBy: []Code{PolicyUnsupported},
		Cause:  "The default network policy differs on {hosts}, so a container's protection depends on its host; this host has {seen}.",
		Remedy: "Compare the output of `isthmus networks` on these hosts. Only if a host's default is wrong, create the network again there with the right options.",
		Harm:   "The containers of the network must stop on that host.",
		More: "A host that has missed an [update](update.md) adopts it as soon as it reaches the cluster, unless it reports `policy-unsupported`. " +
			"The comparison includes `inbound`, and whether a shared network applies [`host_binding_ipv4`](bridge.md#options). " +
			"See [network policy](policy.md#setting-an-allow-list).",
	})
	TraceDenied = declare(Kind{
		Code: "trace-denied", Level: Fault,
		Cause:  "No entry in {subject} of {container} allows this connection.",
		Remedy: "Only if the connection should be allowed, {change} {subject} of {container}, and recreate the container.",
		Harm:   "The policy allows more connections, and the container restarts.",
		More:   "See [network policy](policy.md).",
	})
)

// ProxiedIPv6 returns the form of OptionUnapplied for a container whose IPv6 clients need docker-proxy. isOpen is false if isthmus
// refuses those clients. hasVPN excludes the remedy that replaces the gateway.
func ProxiedIPv6(container string, isOpen, hasVPN bool) Problem {
	result := "IPv6 clients cannot reach the published ports of container " + container + ", because docker-proxy would hide their addresses"
	if isOpen {
		result = "IPv6 clients appear to container " + container + " with an address of the host, so a server that trusts its own subnets trusts them too"
	}

	equivalent := "publish the ports only on 0.0.0.0"
	if !hasVPN {
		equivalent = "create the network with options that do not need docker_gwbridge, or " + equivalent
	}

	return New(OptionUnapplied, Facts{Subject: "enable_ipv6", Container: container, Seen: result, Words: Words{"equivalent": equivalent}})
}

// BridgeNameInRule returns the form of OptionUnapplied for a firewall rule that names the bridge. No container has to stop.
func BridgeNameInRule(network, option, seen string) Problem {
	p := New(OptionUnapplied, Facts{Network: network, Subject: option, Seen: seen})
	p.Remedy, p.Harm = "Write the rule for the network's subnet instead, and delete the old rule.", ""

	return p
}
