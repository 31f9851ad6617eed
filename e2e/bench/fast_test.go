package main

import (
	"encoding/json"
	"errors"
	"testing"
)

func TestPublishRequiresFastPath(t *testing.T) {
	off := errors.New("the fast path is off")

	for _, c := range []struct {
		name, write     string
		before, after   error
		want            error
		measured, saved bool
	}{
		{name: "on", write: "page.md", measured: true, saved: true},
		{name: "off before", write: "page.md", before: off, want: off},
		{name: "off afterward", write: "page.md", after: off, want: off, measured: true},
		{name: "off without --write", before: off, after: off, measured: true},
	} {
		var measured, saved bool
		state := c.before

		check := func() error { return state }
		measure := func() (string, error) {
			measured = true
			state = c.after
			return "", nil
		}
		save := func(string) error {
			saved = true
			return nil
		}

		err := options{write: c.write}.publish(check, measure, save)
		if !errors.Is(err, c.want) || measured != c.measured || saved != c.saved {
			t.Errorf("%s: measured %t, saved %t, error %v", c.name, measured, saved, err)
		}
	}
}

func TestCheckCounters(t *testing.T) {
	for _, c := range []struct {
		name         string
		first, later fastCounters // increase during an exchange of 100 packets
		passes       bool
	}{
		{"on", fastCounters{98, 98}, fastCounters{98, 98}, true},
		{"late approval", fastCounters{}, fastCounters{98, 98}, true},
		{"only earlier packets", fastCounters{}, fastCounters{}, false},
		{"only outgoing", fastCounters{98, 0}, fastCounters{98, 0}, false},
		{"only incoming", fastCounters{0, 98}, fastCounters{0, 98}, false},
		{"few packets", fastCounters{30, 30}, fastCounters{30, 30}, false},
	} {
		total, increase := fastCounters{5000, 5000}, c.first

		read := func() (fastCounters, error) { return total, nil }
		exchange := func() (int64, error) {
			total.Out += increase.Out
			total.In += increase.In
			increase = c.later
			return 100, nil
		}

		if err := checkCounters(read, exchange); (err == nil) != c.passes {
			t.Errorf("%s: got the error %v", c.name, err)
		}
	}
}

func TestFastStatus(t *testing.T) {
	const text = `{"networks": [{"docker": ["a"], "fast": "on"}, {"docker": ["b"], "fast": "FAST=off on this host"}]}`

	var status fastStatus
	if err := json.Unmarshal([]byte(text), &status); err != nil {
		t.Fatal(err)
	}

	for id, on := range map[string]bool{"a": true, "b": false, "unknown": false} {
		if got := status.stateOf(id); (got == "on") != on {
			t.Errorf("network %s has the state %q", id, got)
		}
	}
}
