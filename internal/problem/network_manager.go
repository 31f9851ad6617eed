package problem

// ForeignAddresses is the problem of a network manager that configures the interfaces of isthmus.
var ForeignAddresses = declare(Kind{
	Code: "foreign-addresses", Level: Warning,
	Cause:  "Another program, such as dhcpcd, keeps adding addresses to {seen}, and isthmus keeps removing them.",
	Remedy: "Exclude the interfaces is-* in that program. Only if it is dhcpcd, run {run}.",
	Run:    "sed -i '1i denyinterfaces is-*' /etc/dhcpcd.conf && systemctl try-restart dhcpcd", On: Here,
	Harm: "Unless dhcpcd has the option persistent, the host loses its own addresses until dhcpcd has renewed them.",
	More: "The warning ends within two minutes of the last added address. See [Network managers](maintenance.md#network-managers).",
})
