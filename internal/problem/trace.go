package problem

// What only isthmus trace finds, of one way. Each stands behind the host and the hop that it is about, which is "it".
var (
	TraceApart = declare(Kind{
		Code: "trace-apart", Level: Fault,
		Cause:  "they share no network",
		Remedy: "connect one of them to the network of the other, or create one of the networks with -o route_to",
	})
	TraceInternal = declare(Kind{
		Code: "trace-internal", Level: Fault,
		Cause:  "the network is internal, and leads nowhere else",
		Remedy: "connect the container to another network as well",
	})
	TraceMissing = declare(Kind{
		Code: "trace-missing", Level: Fault,
		Cause:  "it is missing",
		Remedy: "isthmus mends it by itself within 15 s; if it comes back, somebody else changes it",
	})
	TraceDiffers = declare(Kind{
		Code: "trace-differs", Level: Fault,
		Cause:  "the kernel has {seen}",
		Remedy: "isthmus mends it by itself within 15 s; if it comes back, somebody else changes it",
	})
	TraceKeptDown = declare(Kind{
		Code: "trace-kept-down", Level: Fault,
		Cause:  "isthmus keeps it down",
		Remedy: "see {run} there",
		Run:    "isthmus status", On: Here,
	})
	TraceNoNetwork = declare(Kind{
		Code: "trace-no-network", Level: Fault,
		Cause:  "this host does not hold its network",
		Remedy: "see {run} there",
		Run:    "isthmus networks", On: Here,
	})
	TraceNoContainer = declare(Kind{
		Code: "trace-no-container", Level: Fault,
		Cause:  "no container here has {address}",
		Remedy: "start it again, if it does not start just now",
	})
	TraceUnseen = declare(Kind{
		Code: "trace-unseen", Level: Fault,
		Cause:  "the namespace of {container} cannot be seen: {seen}",
		Remedy: "see {run} there",
		Run:    "isthmus status", On: Here,
	})
	TraceNoInterface = declare(Kind{
		Code: "trace-no-interface", Level: Fault,
		Cause:  "no interface in it has that address",
		Remedy: "isthmus makes it again within a minute; only if not, restart the container",
		Harm:   "restarts the container",
	})
	TraceDown = declare(Kind{
		Code: "trace-down", Level: Fault,
		Cause:  "{link} is down",
		Remedy: "run {run} in its namespace",
		Run:    "ip link set {link} up", On: Here,
	})
	TraceNoRoute = declare(Kind{
		Code: "trace-no-route", Level: Fault,
		Cause:  "it has no route to {address}",
		Remedy: "connect it to a network that leads there; only if somebody changed its routes, restart it",
		Harm:   "restarts the container",
	})
	TraceOtherLink = declare(Kind{
		Code: "trace-other-link", Level: Fault,
		Cause:  "it sends to {address} by {link}",
		Remedy: "see {run} in it: another network of it, or somebody's route, has that address",
		Run:    "ip route", On: Here,
	})
	TraceOtherGateway = declare(Kind{
		Code: "trace-other-gateway", Level: Fault,
		Cause:  "somebody replaced its route: it sends to {address} {seen}, which is not the way that it was given",
		Remedy: "see `ip route` in it; only if that route is not meant, run {run} there",
		Run:    "docker restart {container}", On: Here,
		Harm: "restarts the container",
	})
	TraceUnheard = declare(Kind{
		Code: "trace-unheard", Level: Fault,
		Cause:  "this host has not heard of {subject}",
		Remedy: "it hears within seconds; if not, see what {run} says of the hosts",
		Run:    "isthmus status", On: Here,
	})
	TraceNobody = declare(Kind{
		Code: "trace-nobody", Level: Fault,
		Cause:  "no container of the cluster has that address",
		Remedy: "see {run}",
		Run:    "isthmus endpoints", On: Here,
	})
	TraceUngiven = declare(Kind{
		Code: "trace-ungiven", Level: Fault,
		Cause:  "isthmus gave that address to no container",
		Remedy: "see {run}",
		Run:    "isthmus endpoints", On: Here,
	})
	TraceUnrouted = declare(Kind{
		Code: "trace-unrouted", Level: Fault,
		Cause:  "this host does not know which way leads to {hosts}",
		Remedy: "see {run} there",
		Run:    "isthmus networks", On: Here,
	})
	TraceNoWay = declare(Kind{
		Code: "trace-no-way", Level: Fault,
		Cause:  "this host has no way there: {seen}",
		Remedy: "see {run} there",
		Run:    "ip route get {address}", On: Here,
	})
	TraceSilent = declare(Kind{
		Code: "trace-silent", Level: Fault,
		Cause:  "{hosts} does not answer this host",
		Remedy: "see that it is up, and let UDP ports {vxlan} and {wireguard} pass between the hosts",
	})
	TraceLoss = declare(Kind{
		Code: "trace-loss", Level: Fault,
		Cause:  "connections are slow: {lost} of {sent} echoes to {subject} got lost",
		Remedy: "run {run} on both ends: errors mean a bad cable or port, drops a full link",
		Run:    "ip -s link show dev {link}", On: Here,
	})
	TraceRule = declare(Kind{
		Code: "trace-rule", Level: Fault,
		Cause:  "chain {subject} on this host drops what goes from {from} to {to}",
		Remedy: "see {run} there, and have that rule spare them",
		Run:    "{program} -L {subject} -nv --line-numbers", On: Here,
	})
	TracePrivate = declare(Kind{
		Code: "trace-private", Level: Fault,
		Cause:  "containers of one parent do not reach each other in mode private",
		Remedy: "create the network in mode bridge",
	})
	TraceHostInLAN = declare(Kind{
		Code: "trace-host-in-lan", Level: Fault,
		Cause:  "the kernel passes nothing between a parent and what stands on it",
		Remedy: "create the network with -o host_access=on",
	})
	TraceHostOutside = declare(Kind{
		Code: "trace-host-outside", Level: Fault,
		Cause:  "this host itself is not in {address}",
		Remedy: "publish a port of the container, or create the network with -o gateway=distributed",
	})
	TraceUnanswered = declare(Kind{
		Code: "trace-unanswered", Level: Fault,
		Cause:  "it does not say its part of the way",
		Remedy: "see that it is up, and {run} on it",
		Run:    "isthmus status", On: Here,
	})
	TraceEarlier = declare(Kind{
		Code: "trace-earlier", Level: Fault,
		Cause:  "it runs an earlier release, which cannot say its part of the way",
		Remedy: "upgrade it",
	})
	TraceNameUnknown = declare(Kind{
		Code: "trace-name-unknown", Level: Fault,
		Cause:  "{container} asks {subject} for it in vain: {seen}",
		Remedy: "connect both to one network, or correct the name",
	})
	TraceNameEmpty = declare(Kind{
		Code: "trace-name-empty", Level: Fault,
		Cause:  "{subject} knows it, and no address of it",
		Remedy: "correct the name",
	})
	TraceNameWithheld = declare(Kind{
		Code: "trace-name-withheld", Level: Fault,
		Cause:  "{container} is not told the address of it, though it runs on {hosts}",
		Remedy: "see whether it is healthy, and {run} on both hosts",
		Run:    "isthmus status", On: Here,
	})
	TraceUnpublished = declare(Kind{
		Code: "trace-unpublished", Level: Fault,
		Cause:  "no running container has it published",
		Remedy: "start one with -p",
	})
	TraceUnforwarded = declare(Kind{
		Code: "trace-unforwarded", Level: Fault,
		Cause:  "nobody reaches it from outside: chain {subject} drops all that this host forwards there",
		Remedy: "see {run} there, and have the rule that drops it spare published ports",
		Run:    "nft list chain {chain}", On: Here,
	})
	TraceNoListener = declare(Kind{
		Code: "trace-no-listener", Level: Fault,
		Cause:  "no program in it listens there, but perhaps at 127.0.0.1",
		Remedy: "have it listen at 0.0.0.0 or ::, or publish the port that it has",
	})
	TraceBigLost = declare(Kind{
		Code: "trace-big-lost", Level: Fault,
		Cause:  "all hops are as they should be, but some packets are lost",
		Remedy: "see {run} in half a minute, which says if a path carries less than its links do",
		Run:    "isthmus status", On: Here,
	})
	TraceNoEcho = declare(Kind{
		Code: "trace-no-echo", Level: Fault,
		Cause:  "all hops are as they should be, but no echo is answered",
		Remedy: "a container may answer no ICMP; if programs fail, too, trace again in half a minute",
	})
	TraceNoEchoOutside = declare(Kind{
		Code: "trace-no-echo-outside", Level: Fault,
		Cause:  "all hops here are as they should be, but no echo is answered",
		Remedy: "ask who runs the router, or that machine, whether they let ICMP pass",
	})
)

// What keeps this host from serving metrics and the status page.
var (
	PagePort = declare(Kind{
		Code: "page-port", Level: Warning,
		Cause:  "Prometheus and browsers get nothing from this host: another program has port {number}",
		Remedy: "see {run} for that program, or set METRICS to another port",
		Run:    "ss -ltnp sport = :{number}", On: Here,
		More: "isthmus takes the port as soon as it is free. [Settings](settings.md#settings) says how to change `METRICS`.",
	})
	PageAddress = declare(Kind{
		Code: "page-address", Level: Warning,
		Cause:  "Prometheus and browsers get nothing from this host: it cannot listen at {address}: {seen}",
		Remedy: "see {run}, and set METRICS to one of these addresses, with a port",
		Run:    "ip -brief address", On: Here,
		More: "isthmus listens as soon as the host has the address. [Settings](settings.md#settings) says how to change `METRICS`.",
	})
)
