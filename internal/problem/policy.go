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
		Cause:  "A program with the capability NET_RAW can bypass the network policy of {containers}: {subject}.",
		Remedy: "Make sure that these containers have `cap_drop: [NET_RAW]`. This warning remains, because isthmus does not check capabilities.",
		More:   "See [the limits of network policy](policy.md#limits).",
	})
	TraceDenied = declare(Kind{
		Code: "trace-denied", Level: Fault,
		Cause:  "No entry in {subject} of {container} allows this connection.",
		Remedy: "Only if the connection should be allowed, {change} {subject} of {container}, and recreate the container.",
		Harm:   "The policy allows more connections, and the container restarts.",
		More:   "See [network policy](policy.md).",
	})
)
