package report

import (
	"net/netip"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// PortCheckRequest requests a test of the ports between this host and the host that has invited it.
type PortCheckRequest struct {
	Inviter netip.AddrPort `json:"inviter"`
}

// PortCheck is the response to a PortCheckRequest.
type PortCheck struct {
	Findings []string          `json:"findings,omitempty"` // sentences about the ports that are open or untested
	Problems []problem.Problem `json:"problems,omitempty"` // closed ports that the hosts need now
	Warnings []problem.Problem `json:"warnings,omitempty"` // closed ports that the hosts may need later
	Pending  bool              `json:"pending,omitempty"`  // a later check may be able to test more
	Lost     int               `json:"lost,omitempty"`     // how many datagrams a firewall may have refused, in the worse direction
}
