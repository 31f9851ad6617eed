package main

import (
	"math"
	"testing"
)

// fill starts tests with a constant demand on two cores for five minutes, and returns how many are running then.
func fill(coresPerTest float64) int {
	m := machine{cores: 2}

	var times cpuTimes
	for range 300 {
		for m.admits(test{}) {
			m.start(test{})
		}

		busy := math.Min(2, coresPerTest*float64(m.running))
		next := cpuTimes{idle: times.idle + 2 - busy, total: times.total + 2}
		m.observe(times, next)
		times = next
	}

	return m.running
}

func TestConcurrencyFollowsDemand(t *testing.T) {
	for coresPerTest, want := range map[float64]int{0.05: 6, 0.25: 6, 0.45: 4, 0.7: 3, 1.5: 2} {
		if got := fill(coresPerTest); got != want {
			t.Errorf("%d tests that each use %g cores run at once, want %d", got, coresPerTest, want)
		}
	}
}

func TestLoadOfOtherPrograms(t *testing.T) {
	m := machine{cores: 2, busy: 2}
	for m.admits(test{}) {
		m.start(test{})
	}

	if m.running != 2 {
		t.Errorf("%d tests run on a busy machine, want one for each core", m.running)
	}
}

func TestMeasurementRunsAlone(t *testing.T) {
	measurement := test{needsMachine: true}
	m := machine{cores: 8}

	m.start(measurement)
	if m.admits(test{}) {
		t.Error("a test starts during a measurement")
	}

	m.finish()
	m.start(test{})
	if m.admits(measurement) {
		t.Error("a measurement starts during a test")
	}
	if !m.admits(test{}) {
		t.Error("the measurement still blocks other tests")
	}
}

func TestReadCPUTimes(t *testing.T) {
	if times, err := readCPUTimes(); err != nil || times.total <= times.idle {
		t.Errorf("got %+v, %v", times, err)
	}
}
