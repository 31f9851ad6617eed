package problem

import (
	"os"
	"strings"
	"testing"
)

func TestRegressions(t *testing.T) {
	about := func(code Code, hasWorked bool, names ...string) Problem {
		facts := Facts{HasWorked: hasWorked}
		for _, name := range names {
			facts.Hosts = append(facts.Hosts, Host{Name: name})
		}

		return New(code, facts)
	}

	before := []Problem{about(TrafficLost, false, "a", "b"), about(HostOff, false, "c")}

	for name, c := range map[string]struct {
		testsTraffic bool
		now          Problem
		isNew        bool
	}{
		"revealed option":                {true, about(OptionUnapplied, false), false},
		"earlier outage":                 {true, about(HostOff, false, "c"), false},
		"outage of another host":         {true, about(HostOff, false, "c", "d"), true},
		"earlier loss":                   {true, about(TrafficLost, false, "b"), false},
		"new loss":                       {true, about(TrafficLost, false, "d"), true},
		"loss that was not visible":      {false, about(TrafficLost, false, "d"), false},
		"loss on a path that has worked": {false, about(TrafficLost, true, "d"), true},
		"new outage":                     {false, about(TunnelCut, false, "d"), true},
	} {
		if got := (Baseline{before, c.testsTraffic}).Regressions([]Problem{c.now}); (len(got) > 0) != c.isNew {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func TestPlaybookToleratesTheSameCodes(t *testing.T) {
	playbook, err := os.ReadFile("../../examples/ansible.yml")
	if err != nil {
		t.Fatal(err)
	}

	_, list, _ := strings.Cut(string(playbook), "tolerated: [")
	list, _, _ = strings.Cut(list, "]")

	for _, code := range configurationCodes {
		if !strings.Contains(list, string(code)+",") {
			t.Errorf("the playbook stops at %s", code)
		}
	}

	if got := strings.Count(list, ","); got != len(configurationCodes) {
		t.Errorf("the playbook tolerates %d codes other than traffic-lost, want %d", got, len(configurationCodes))
	}
}
