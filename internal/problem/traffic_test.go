package problem

import (
	"fmt"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestSummarizeLosses(t *testing.T) {
	on := func(host string) []Host { return []Host{{ID: cluster.HostID(host), Name: host}} }
	losses := []Problem{
		New(TrafficLost, Facts{Network: "app", Hosts: on("b"), Seen: "IPv4"}),
		New(TrafficLost, Facts{Network: "app", Hosts: on("b"), Seen: "IPv6"}),
		New(TrafficLost, Facts{Network: "app", Hosts: on("c")}),
		New(TrafficLost, Facts{Network: "front", Subject: "back", Hosts: on("b")}),
	}

	for _, c := range []struct {
		other Problem
		want  string
	}{
		{New(KeyDiffers, Facts{}), "[app: b, c front: b]"},
		{New(DiskFull, Facts{}), "[app: b, c front: b]"},
		{New(TunnelCut, Facts{Hosts: on("b")}), "[app: c]"},
		{New(Unreached, Facts{Network: "app", Hosts: on("c")}), "[app: b front: b]"},
		{New(SubnetNeeded, Facts{Network: "back"}), "[app: b, c]"},
		{New(ForwardOff, Facts{}), "[]"},
	} {
		summary := SummarizeLosses(append([]Problem{c.other}, losses...))

		var got []string
		for _, p := range summary[1:] {
			got = append(got, p.Network+": "+p.value("hosts"))
		}

		if fmt.Sprint(got) != c.want || summary[0].Code != c.other.Code {
			t.Errorf("with %s: got %s, want %s", c.other.Code, got, c.want)
		}
	}
}
