package problem

// Problems with the option labels.NAME.
var (
	LabelsMissing = declare(Kind{
		Code: "labels-missing", Level: Warning,
		Cause:  "Reader {subject} does not see {count} of the network's containers, because their labels are not published on {hosts}.",
		Remedy: "Run {run} there. Each host needs access to the Docker socket, and the same value of the option labels.{subject}.",
		Run:    "isthmus networks", On: There,
		More: "The container is omitted even if it has no labels, because this host cannot know that. " +
			"See [what a reader sees](reverse-proxy.md#what-a-reader-sees).",
	})
	LabelsTooLarge = declare(Kind{
		Code: "labels-too-large", Level: Warning,
		Cause:  "Readers do not see {containers}, because the selected labels exceed {most} KiB per container or {total} MiB per host.",
		Remedy: "Give the containers fewer or shorter labels, but keep the labels that set up authentication. If the host's total is exceeded, move containers to other hosts.",
		More:   "The hosts of the containers and of the readers report this problem. See [what a reader sees](reverse-proxy.md#what-a-reader-sees).",
	})
	LabelsWaiting = declare(Kind{
		Code: "labels-waiting", Level: Warning,
		Cause:  "No changes of containers are reported to {containers}, because isthmus has not reached another host since it started.",
		Remedy: "Restore the connection to the other hosts. Only if those hosts are down, restart the readers.",
		Harm:   "A restarted reader has no routes to the containers of the other hosts until isthmus reaches those hosts.",
		More:   "The readers keep their routes in the meantime. See [what a reader sees](reverse-proxy.md#what-a-reader-sees).",
	})
	LabelsSettings = declare(Kind{
		Code: "labels-settings", Level: Warning,
		Cause:  "Traefik in {containers} gets no list of containers, because isthmus cannot read its settings: {seen}.",
		Remedy: "Write out the address {address}, the constraints and the default rule in its command line, environment or configuration file. The plugin needs the Docker socket.",
		More:   "Traefik keeps its routes in the meantime. See [Traefik's settings](reverse-proxy.md#traefiks-settings).",
	})
	LabelsUnserved = declare(Kind{
		Code: "labels-unserved", Level: Warning,
		Cause: "Labels cannot be read in {containers}: {seen}.",
		Remedy: "Check that the container's firewall allows TCP to {address} on the loopback interface, that the container does not use " +
			"that port itself, and that this host has the setting NAMES=on.",
		More: "isthmus checks again every 10 seconds. See [routing by labels](reverse-proxy.md#routing-by-labels).",
	})
)
