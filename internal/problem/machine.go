package problem

// What is wrong with the machine itself.
var (
	ForwardOff = declare(Kind{
		Code: "forward-off", Level: Fault,
		Cause:  "published ports are dead, and containers get no answers from outside: {subject} is 0",
		Remedy: "run {run}, and see what in /etc/sysctl.d switched it off",
		Run:    "sysctl -w {subject}=1", On: Here,
	})
	ForwardDropped = declare(Kind{
		Code: "forward-dropped", Level: Fault,
		Cause:  "published ports are dead: Docker's own rules are gone from chain FORWARD of {subject}",
		Remedy: "see `{subject} -S FORWARD`; only if containers may restart now, run {run}",
		Run:    "systemctl restart docker", On: Here, Harm: "restarts all containers, unless the engine has live-restore",
		More: "Leave the policy at DROP: it is all that keeps the LAN from ports that are not published.",
	})
	ForwardPolicy = declare(Kind{
		Code: "forward-policy", Level: Fault,
		Cause:  "published ports are dead: chain FORWARD of {subject}, which Docker does not use, drops everything",
		Remedy: "see `{subject} -S FORWARD`; only if nobody meant that policy, run {run}",
		Run:    "{subject} -P FORWARD ACCEPT", On: Here, Harm: "has the host pass packets on between its LANs, unless another chain drops them",
		More: "Docker's own rules, in the other iptables or in nftables, go on guarding its networks.",
	})
	MasqueradeMissing = declare(Kind{
		Code: "masquerade-missing", Level: Fault, Of: []Code{ForwardDropped},
		Cause:  "containers cannot reach external networks: Docker's masquerade rule for {link} is missing",
		Remedy: "Docker restores its firewall rules when it starts; only if containers may restart now, run {run}",
		Run:    "systemctl restart docker", On: Here, Harm: "restarts all containers, unless the engine has live-restore",
		More: "The usual cause is `nft flush ruleset`, which Debian's nftables service runs when it restarts. " +
			"See [Docker's firewall rules](troubleshooting.md#dockers-firewall-rules).",
	})
	NeighboursFull = declare(Kind{
		Code: "neighbours-full", Level: Fault,
		Cause:  "containers here reach only some others: the neighbour table is full, with {entries} of {most} entries",
		Remedy: "run {run}, and write that into /etc/sysctl.d",
		Run:    "sysctl -w {subject}={more}", On: Here,
		More: "Containers get `no buffer space available`, and the kernel's log has `neighbor table overflow`.",
	})
	LinkNarrow = declare(Kind{
		Code: "link-narrow", Level: Fault,
		Cause:  "big packets get lost: {link} sends {sends} bytes by {lower}, which carries {carries}",
		Remedy: "run {run}, or raise that of {lower}",
		Run:    "ip link set {link} mtu {carries}", On: Here,
	})
	ClockAdrift = declare(Kind{
		Code: "clock-adrift", Level: Warning,
		Cause:  "hosts that are away may be refused too early: their key ends by this clock, which nothing sets",
		Remedy: "run {run}, or another NTP client",
		Run:    "systemctl enable --now systemd-timesyncd", On: Here,
		More: "Nothing else in a cluster goes by a clock, so this shows only after `isthmus key rotate`, while a host is away.",
	})

	DiskFull = declare(Kind{
		Code: "disk-full", Level: Fault,
		Cause:  "networks and containers cannot be created here: the disk with the state of isthmus is full",
		Remedy: "free some space: {run} shows what Docker has; leave its volumes and plugins alone",
		Run:    "docker system df", On: Here,
		More: "The state is below `/var/lib/docker`, and that of the packages' service in `/var/lib/isthmus`.",
	})
	DiskLow = declare(Kind{
		Code: "disk-low", Level: Warning,
		Cause:  "containers may soon fail to start here: {left} MB are left on the disk with the state of isthmus",
		Remedy: "free some space: {run} shows what Docker has; leave its volumes and plugins alone",
		Run:    "docker system df", On: Here,
	})
	DiskReadOnly = declare(Kind{
		Code: "disk-read-only", Level: Fault,
		Cause:  "networks and containers cannot be created here: the disk with the state of isthmus is read-only",
		Remedy: "see {run} for the cause; after a file system error, check the file system and reboot",
		Run:    "dmesg | tail", On: Here,
		More: "After an error, ext4 can refuse writes although `mount` shows `rw`. Recent kernels add the option `emergency_ro`.",
	})
	DiskFails = declare(Kind{
		Code: "disk-fails", Level: Fault,
		Cause:  "networks and containers cannot be created here: the state cannot be written: {seen}",
		Remedy: "see {run} for errors of the disk",
		Run:    "dmesg | tail", On: Here,
	})
)

// What the firewall of this host drops. Each remedy lets pass what containers need, and nobody else whom the rules keep out.
var (
	PortDropped = declare(Kind{
		Code: "port-dropped", Level: Fault, Event: "path",
		Cause:  "containers here do not reach those on {hosts}: chain {subject} of THIS host drops {port}",
		Remedy: "run {run} here, and put that rule first where you keep yours",
		Run:    "{command}", On: Here,
		More: "The rule opens [that port](routing.md#ports-and-protocols-between-hosts) for these hosts alone. " +
			"Rules of iptables-legacy are not looked into.",
	})
	FirewalldDrops = declare(Kind{
		Code: "firewalld-drops", Level: Fault,
		Cause:  "containers here get nothing from other hosts: firewalld on this host drops {port}",
		Remedy: "run {run}, with --zone= if {link} is not in the default one",
		Run:    "firewall-cmd --permanent --add-port={port}; firewall-cmd --reload", On: Here,
		More: "See [firewalld](routing.md#firewalld).",
	})
	// isthmus does not change firewalld itself. docs/routing.md has the same commands. A policy cannot have the name of a zone.
	FirewalldForward = declare(Kind{
		Code: "firewalld-forward", Level: Fault,
		Cause:  "containers are cut off: firewalld on this host rejects what it forwards, as from {from} to {to}",
		Remedy: "run {run}",
		Run: "firewall-cmd --permanent --new-zone=isthmus; " +
			"firewall-cmd --permanent --zone=isthmus --set-target=ACCEPT; " +
			"firewall-cmd --permanent --zone=isthmus --add-interface=is-+; " +
			"firewall-cmd --permanent --new-policy=to-isthmus; " +
			"firewall-cmd --permanent --policy=to-isthmus --set-target=ACCEPT; " +
			"firewall-cmd --permanent --policy=to-isthmus --add-ingress-zone=ANY; " +
			"firewall-cmd --permanent --policy=to-isthmus --add-egress-zone=isthmus; " +
			"firewall-cmd --reload", On: Here,
		More: "See [firewalld](routing.md#firewalld).",
	})
	FirewalldForged = declare(Kind{
		Code: "firewalld-forged", Level: Fault,
		Cause:  "containers here miss packets, as from {from} to {to}: firewalld on this host takes them for forged",
		Remedy: "set IPv6_rpfilter=no in /etc/firewalld/firewalld.conf, and run {run}",
		Run:    "firewall-cmd --reload", On: Here,
		More: "The way back to their sender is by another link. See [firewalld](routing.md#firewalld).",
	})
	RuleDrops = declare(Kind{
		Code: "rule-drops", Level: Fault,
		Cause:  "containers here get nothing from other hosts in {address}: a rule in DOCKER-USER drops it",
		Remedy: "run {run}, and put that rule before your others",
		Run:    "{program} -I DOCKER-USER -s {address} -d {address} -j RETURN", On: Here,
		More: "[Your own rules](routing.md#firewall) must let containers of other hosts pass.",
	})
	ForwardRuleDrops = declare(Kind{
		Code: "forward-rule-drops", Level: Fault,
		Cause:  "containers here get nothing from other hosts in {address}: a rule in FORWARD drops it",
		Remedy: "see {run}, and have that rule spare what goes from {address} to {address}",
		Run:    "{program} -L FORWARD -nv --line-numbers", On: Here,
		More: "[Your own rules](routing.md#firewall) there come before those of isthmus.",
	})
	ChainDrops = declare(Kind{
		Code: "chain-drops", Level: Fault,
		Cause:  "packets of containers get lost, as from {from} to {to}: chain {subject} of this host drops them",
		Remedy: "run {run}, and put both rules first in the file that makes the chain",
		Run:    "nft insert rule {chain} iifname 'is-*' accept; nft insert rule {chain} oifname 'is-*' accept", On: Here,
		More: "That file is mostly `/etc/nftables.conf`.",
	})
)

// What keeps the plugin from starting.
var (
	NotReady = declare(Kind{
		Code: "not-ready", Level: Fault, Of: []Code{DiskFull, DiskReadOnly, DiskFails, PortTaken},
		Cause:  "containers cannot join networks here: isthmus is not ready: {seen}",
		Remedy: "mend that if it lasts: isthmus then starts within seconds. {run} examines the host",
		Run:    "isthmus doctor", On: Here,
		More: "Containers that run keep their connections, but find no others by name.",
	})
	LeftCluster = declare(Kind{
		Code: "left-cluster", Level: Fault,
		Cause:  "containers cannot join networks here: this host has left its cluster with `isthmus leave`",
		Remedy: "nothing needs repair. Disable or uninstall isthmus; to join again instead, {restart}",
		More:   "See [Removing hosts](operating.md#removing-hosts).",
	})
	PortTaken = declare(Kind{
		Code: "port-taken", Level: Fault,
		Cause:  "containers here cannot reach other hosts: {seen} has port {port}, which isthmus needs",
		Remedy: "find it with {run} and stop it, or give isthmus another port on all hosts",
		Run:    "ss -lntup", On: Here,
		More: "The [settings](settings.md#settings) are `GOSSIP_PORT` and `VXLAN_PORT`.",
	})
	SettingsRefused = declare(Kind{
		Code: "settings-refused", Level: Fault,
		Cause:  "containers cannot join networks here: the settings are refused: {seen}",
		Remedy: "correct that {where}, and run {run}",
		Run:    "{start}", On: Here,
		More: "See the [settings](settings.md#settings).",
	})
	KeyGone = declare(Kind{
		Code: "key-gone", Level: Fault,
		Cause:  "isthmus cannot start, nor containers on its networks: {subject} is gone, with the key",
		Remedy: "run {run}; paste what `isthmus invite --key` prints on another host, then Enter and Ctrl+D",
		Run:    "(umask 077; set -C; cat >{subject}){then}", On: Here,
		More: "isthmus has no copy of the key, and never goes on without it. The first host of a cluster [makes one](install.md#managed-plugin). " +
			"If Docker does not start and the key is not at hand, an empty file lets Docker start.",
	})
	PasswordGone = declare(Kind{
		Code: "bgp-password-gone", Level: Fault,
		Cause:  "isthmus cannot start, nor containers on its networks: {subject} is gone, with BGP's password",
		Remedy: "run {run}; type the password of the routers, then Enter and Ctrl+D",
		Run:    "(umask 077; set -C; cat >{subject}){then}", On: Here,
		More: "isthmus has no copy of the [password](routing.md#bgp), and never talks to routers without it.",
	})
	MountGone = declare(Kind{
		Code: "mount-gone", Level: Fault,
		Cause:  "Docker cannot start with isthmus: {subject} is gone, which it mounts for the plugin",
		Remedy: "run {run}",
		Run:    "{mend}{then}", On: Here,
		More: "The command brings back a secret from the copy that isthmus keeps, and puts something empty in the place of all else. " +
			"[Name files by a setting](settings.md#files-with-secrets), and Docker starts without them.",
	})
)

// What the plugin has started with, and should be changed.
var (
	MountAtRisk = declare(Kind{
		Code: "mount-at-risk", Level: Warning,
		Cause:  "Docker will not start the next time: {subject} is gone, which it mounts for isthmus",
		Remedy: "run {run}",
		Run:    "{mend}", On: Here,
		More: "[Name files by a setting](settings.md#files-with-secrets), and Docker starts without them.",
	})
	FileGone = declare(Kind{
		Code: "file-gone", Level: Warning,
		Cause:  "this host has a secret only in the state of isthmus, which a reset deletes: {subject} is gone",
		Remedy: "bring it back from there: run {run}",
		Run:    "{mend}", On: Here,
		More: "isthmus goes on with [its copy](settings.md#files-with-secrets).",
	})
	KeyKept = declare(Kind{
		Code: "key-kept", Level: Warning,
		Cause:  "this host goes on with the key that it had: no key was given, as after docker plugin upgrade",
		Remedy: "name its file again: run {run}",
		Run:    "docker plugin disable -f isthmus; docker plugin set isthmus KEY_FILE=/etc/isthmus.key; docker plugin enable isthmus", On: Here,
		More: "A new key in the file would not be noticed. `KEY_FILE` outlasts [upgrades](operating.md#upgrading). " +
			"A plugin that was made from the archive of an earlier release only knows `key.source`.",
	})
	KeyReadable = declare(Kind{
		Code: "key-readable", Level: Warning,
		Cause:  "other users of this host could join the cluster: its key in {subject} has mode {seen}",
		Remedy: "run {run}",
		Run:    "chmod 0600 {subject}", On: Here,
		More: "If somebody may have read it, [replace the key](encryption.md#new-keys) on all hosts.",
	})
	ScopeGlobal = declare(Kind{
		Code: "scope-global", Level: Warning,
		Cause:  "services of Swarm get nothing from a setting: SCOPE=global has no effect",
		Remedy: "set SCOPE=local, and for services use docker network create --config-only on each node",
		More:   "See [Swarm services](swarm.md), and how to change [settings](settings.md#settings).",
	})
)

// PutBack is the command that makes a file for root alone of a copy.
func PutBack(file, from string) Shell {
	return Shell("install -D -m 600 " + Quote(from) + " " + Quote(file))
}

// What is wrong with BGP.
var (
	BGPDown = declare(Kind{
		Code: "bgp-down", Level: Fault, Of: []Code{LinkDown},
		Cause:  "router {subject} knows no way to containers here: {seen}",
		Remedy: "see at the router that this host is its neighbour with AS {as}",
		More:   "[What routers answer](troubleshooting.md#bgp).",
	})
	BGPNoCarrier = declare(Kind{
		Code: "bgp-no-carrier", Level: Fault, Of: []Code{LinkDown},
		Cause:  "the BGP session with {subject} is down: interface {link} has no carrier, is disabled or does not exist",
		Remedy: "check the cable and the port of the router, and that interface {link} is up",
		More:   "Traffic uses the [other uplinks](routing.md#two-uplinks), if there are any. The session restarts when the carrier returns.",
	})
	BGPStrained = declare(Kind{
		Code: "bgp-strained", Level: Fault,
		Cause:  "the BGP session with {subject} stands, but {seen}",
		Remedy: "{run} has the session; change the setting, or the router",
		Run:    "isthmus status", On: Here,
		More: "[What routers answer](troubleshooting.md#bgp).",
	})
	BGPLeftOut = declare(Kind{
		Code: "bgp-left-out", Level: Warning,
		Cause:  "containers elsewhere may be reached by a detour: {count} routes of BGP routers were left out",
		Remedy: "raise BGP_IMPORT_MAX, or narrow BGP_IMPORT",
	})
)

// What keeps containers from finding each other by name.
var (
	NamesWithheld = declare(Kind{
		Code: "names-withheld", Level: Warning,
		Cause:  "other hosts do not find {count} of the containers here by name: isthmus lacks the engine's socket",
		Remedy: "this engine tells no names without it: {how}",
	})
	NamesUntold = declare(Kind{
		Code: "names-untold", Level: Warning,
		Cause:  "other hosts do not find {count} of the containers here by name: {seen}",
		Remedy: "see {run}; start those again that it lacks, unless they start just now",
		Run:    "docker ps", On: Here,
	})
	NamesCut = declare(Kind{
		Code: "names-cut", Level: Warning,
		Cause:  "container {container} has unpublished names: too long, over {most} KiB, or over {total} MiB per host",
		Remedy: "give it fewer aliases, or spread them over several containers and hosts",
	})
	NamesUnserved = declare(Kind{
		Code: "names-unserved", Level: Warning,
		Cause:  "a container here does not find those of other hosts by name: {seen}",
		Remedy: "if this lasts for a minute, run {run}",
		Run:    "isthmus doctor", On: Here,
	})
)

// What keeps a network with everywhere=on from being the same on all hosts. Their subject is its name.
var (
	EverywhereWithheld = declare(Kind{
		Code: "everywhere-withheld", Level: Warning,
		Cause:  "this host lacks what all hosts have, {seen}: isthmus may not ask its engine for its networks",
		Remedy: "{how}",
	})
	NetworkRefused = declare(Kind{
		Code: "network-refused", Level: Warning,
		Cause:  "this host lacks network {subject}: it is behind a router, and {subject} is not encrypted",
		Remedy: "only if this host needs it, create {subject} anew with -o encrypt=wireguard",
		More:   "[Why](encryption.md#behind-a-router).",
	})
	NetworkFails = declare(Kind{
		Code: "network-fails", Level: Warning, Of: []Code{VotersAway, RegistryAway, DiskFull, DiskReadOnly},
		Cause:  "this host cannot {do} network {subject} {where}: {seen}",
		Remedy: "mend that: isthmus then goes on within a minute",
	})
	NetworkKept = declare(Kind{
		Code: "network-kept", Level: Warning,
		Cause:  "network {subject} was removed here at {at}, and all hosts keep it: it is used by {seen}",
		Remedy: "only if it is to go everywhere, remove these containers, then run {run}",
		Run:    "docker network rm {subject}", On: Here, Harm: "removes the network from all hosts",
	})
	NetworkTwice = declare(Kind{
		Code: "network-twice", Level: Warning,
		Cause:  "Docker cannot tell several networks {subject} apart by name, and containers use them: {seen}",
		Remedy: "remove the containers of one, then run `docker network rm ID` with its id",
	})
	NetworkOther = declare(Kind{
		Code: "network-other", Level: Warning,
		Cause:  "this host has another network {subject} than the one on all hosts, which {by} created on {address}",
		Remedy: "only if this one may go, remove its containers, then run {run}; the other one takes its place",
		Run:    "docker network rm {subject}", On: Here, Harm: "removes this host's own network of that name",
	})
	NetworkLocal = declare(Kind{
		Code: "network-local", Level: Warning,
		Cause:  "network {subject} is on this host only: all hosts have its subnets {address} as network {other}",
		Remedy: "use {other}, or create {subject} with other subnets",
	})
)

// What isthmus doctor alone finds: it takes the engine, the host's processes, or a plugin that does not run.
var (
	EngineOff = declare(Kind{
		Code: "engine-off", Level: Fault,
		Cause:  "no container can start here: the Docker engine does not run",
		Remedy: "run {run}",
		Run:    "systemctl start docker", On: Here,
	})
	EngineSilent = declare(Kind{
		Code: "engine-silent", Level: Fault,
		Cause:  "the Docker engine does not answer: {seen}",
		Remedy: "if it listens elsewhere, set DOCKER_HOST=unix://FILE",
	})
	EngineUnfit = declare(Kind{
		Code: "engine-unfit", Level: Fault,
		Cause:  "networks of isthmus do not work here: engine {subject} {seen}",
		Remedy: "install {least} or newer",
	})
	NotInstalled = declare(Kind{
		Code: "not-installed", Level: Fault,
		Cause:  "isthmus is not installed on this host, or not by Docker or a package",
		Remedy: "install it, or name the --socket of isthmus serve",
	})
	ServiceOff = declare(Kind{
		Code: "service-off", Level: Fault,
		Cause:  "containers cannot join networks here: the service isthmus is {seen}",
		Remedy: "run {run}",
		Run:    "systemctl restart isthmus", On: Here,
	})
	PluginDisabled = declare(Kind{
		Code: "plugin-disabled", Level: Fault,
		Cause:  "containers cannot join networks here: the plugin {subject} is disabled",
		Remedy: "run {run}",
		Run:    "docker plugin enable {subject}", On: Here,
	})
	PluginSilent = declare(Kind{
		Code: "plugin-silent", Level: Fault,
		Cause:  "containers cannot join networks here: the plugin {subject} is enabled, and {seen}",
		Remedy: "run {run}: containers go on meanwhile",
		Run:    "docker plugin disable -f {subject}; docker plugin enable {subject}", On: Here,
	})
	NoAnswer = declare(Kind{
		Code: "no-answer", Level: Fault,
		Cause:  "isthmus cannot be asked here: {seen}",
		Remedy: "see {run}, and name the --socket of the one that is meant",
		Run:    "ls /run/docker/plugins/*/isthmus.sock /run/docker/plugins/isthmus.sock", On: Here,
	})
	NotGranted = declare(Kind{
		Code: "not-granted", Level: Fault,
		Cause:  "containers get no network here: isthmus runs without {seen}",
		Remedy: "install it again, and grant it all that it asks for",
	})
	StateDamaged = declare(Kind{
		Code: "state-damaged", Level: Fault,
		Cause:  "isthmus cannot start here: {seen}",
		Remedy: "keep a copy of {subject} before you change anything",
	})
	KernelLacks = declare(Kind{
		Code: "kernel-lacks", Level: Fault,
		Cause:  "containers get no network here: the kernel lacks {subject}",
		Remedy: "run {run}; some distributions have it in a package of extra modules",
		Run:    "modprobe {module}", On: Here,
	})
	KernelUnread = declare(Kind{
		Code: "kernel-unread", Level: Fault,
		Cause:  "containers get no network here: {seen}",
		Remedy: "if the kernel lacks nftables, run {run}",
		Run:    "modprobe nf_tables", On: Here,
	})
	PortPublished = declare(Kind{
		Code: "port-published", Level: Fault,
		Cause:  "containers here get nothing from other hosts: container {container} publishes port {port} of isthmus",
		Remedy: "publish another port, or set another {setting} on all hosts",
	})
	SubnetOffered = declare(Kind{
		Code: "subnet-offered", Level: Warning,
		Cause:  "Docker may give {address} to another network, too: it takes subnets from {from}",
		Remedy: "set default-address-pools in /etc/docker/daemon.json to others",
	})
	ResolverSilent = declare(Kind{
		Code: "resolver-silent", Level: Fault,
		Cause:  "container {container} finds no names: its resolver does not answer: {seen}",
		Remedy: "look again in a minute; only if it stays so, run {run}",
		Run:    "docker restart {container}", On: Here, Harm: "ends the container's connections",
	})
)
