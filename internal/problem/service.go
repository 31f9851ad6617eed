package problem

// Problems with several copies of a stateful service. Subject is the name that the copies share.
var (
	CopyUnused = declare(Kind{
		Code: "copy-unused", Level: Warning,
		Cause:  "Container {container} on {host} gets no connections for the name {subject}, because it has its own data and {seen}.",
		Remedy: "Remove it with `docker rm -f`, or give replicas the label isthmus.replica=true. Only if it has the right data, run {run} on {host}.",
		Run:    "isthmus promote {container}", On: There,
		Harm: "Clients no longer reach the data of the original.",
		More: "`docker rm` keeps the volumes. If the container is a different service, give it another name. See [stateful services](stateful.md).",
	})
	CopiesInUse = declare(Kind{
		Code: "copies-in-use", Level: Warning,
		Cause:  "The name {subject} can lead to containers on {seen} that each have their own data, because isthmus cannot tell which is the original.",
		Remedy: "Give replicas the label isthmus.replica=true. Only if they are not replicas, back up and merge their data, and run `isthmus promote` for one.",
		Harm:   "Clients no longer reach the data of the other copies.",
		More:   "The containers were already running when their hosts were upgraded, or got `NAMES=on`. See [stateful services](stateful.md).",
	})
)

// Problems with service addresses, and with the setting DNS_LISTEN.
var (
	ServiceStale = declare(Kind{
		Code: "service-stale", Level: Fault,
		Cause:  "The service addresses in {containers} cannot be updated, so connections to them may fail: {seen}.",
		Remedy: "If the message names a kernel module, load that module. isthmus retries within 15 seconds.",
		More:   "See [service addresses](services.md).",
	})
	ServiceNamesOff = declare(Kind{
		Code: "service-names-off", Level: Fault,
		Cause:  "A network has service addresses, which do not work because this host has the setting NAMES=off.",
		Remedy: "Set NAMES=on.",
		More:   "To change `NAMES`, see [settings](settings.md#settings).",
	})
	ServiceOccupied = declare(Kind{
		Code: "service-occupied", Level: Fault,
		Cause:  "Service {subject} does not use its address {address}, because {seen} has that address.",
		Remedy: "Recreate the network with another address for the service, or give the container another address.",
		Update: "If the service no longer needs the address, run {update}, and then release the address. Otherwise, give the container another address.",
		More: "A restored backup can contain a service address that was [released](commands.md#releasing-a-reserved-address) later. The container keeps the address " +
			"until it stops, and cannot start with that address again while it is reserved. See [networks that are newer than the backup](backup.md#networks-that-are-newer-than-the-backup).",
	})
	TraceNoBackend = declare(Kind{
		Code: "trace-no-backend", Level: Fault,
		Cause:  "Service {subject} has no backend, so connections to {address} are refused.",
		Remedy: "Start a container with the name or alias {subject} in this network. If one is running, check the status of its host.",
		More:   "See [service addresses](services.md).",
	})
	DNSListen = declare(Kind{
		Code: "dns-listen", Level: Warning,
		Cause:  "Names in isthmus.internal do not resolve, because isthmus cannot listen on {address}: {seen}.",
		Remedy: "Set DNS_LISTEN to an address of this host and a free port.",
		More:   "isthmus starts listening as soon as the address and the port are available. See [names on the host](dns.md#names-on-the-host).",
	})
	DNSNoNetworks = declare(Kind{
		Code: "dns-no-networks", Level: Warning,
		Cause:  "Some names in isthmus.internal do not resolve, because Docker does not list its networks: {seen}.",
		Remedy: "If this persists for a minute, run {run}.",
		Run:    "isthmus doctor", On: Here,
		More: "`DNS_LISTEN` needs the Docker socket. See [names on the host](dns.md#names-on-the-host).",
	})
)
