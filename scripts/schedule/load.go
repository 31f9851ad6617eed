package main

import (
	"fmt"
	"os"
	"strings"
)

const (
	targetLoad   = 0.8 // the share of the CPU time above which no further test starts
	startLoad    = 0.5 // the cores that a test is assumed to use until the samples include it
	testsPerCore = 3   // the limit for tests that mostly wait, because all of them can become busy at once
	smoothing    = 0.1 // the weight of the newest sample; with one sample per second, the average covers about ten seconds
)

// A machine tracks the running tests and their demand for CPU time.
type machine struct {
	cores   int
	busy    float64 // the moving average of the cores in use
	running int
	isAlone bool // the running test needs the whole machine
}

// admits reports whether a test may start now. One test per core always runs, so that other programs on the machine
// cannot stop the queue.
func (m *machine) admits(t test) bool {
	switch {
	case m.running == 0:
		return true
	case m.isAlone || t.needsMachine:
		return false
	case m.running < m.cores:
		return true
	default:
		return m.running < testsPerCore*m.cores && m.busy < targetLoad*float64(m.cores)
	}
}

func (m *machine) start(t test) {
	if m.running == 0 {
		m.busy = float64(m.cores) // The samples so far say nothing about the tests that start now.
	}

	m.running++
	m.busy += startLoad
	m.isAlone = t.needsMachine
}

func (m *machine) finish() {
	m.running--
	m.isAlone = false
}

// observe adds a sample: the share of the CPU time that was in use between two readings.
func (m *machine) observe(before, after cpuTimes) {
	if after.total == before.total {
		return
	}

	share := 1 - (after.idle-before.idle)/(after.total-before.total)
	m.busy += smoothing * (share*float64(m.cores) - m.busy)
}

// cpuTimes are the clock ticks of all cores since the machine booted. Time that a hypervisor has taken is not idle.
type cpuTimes struct{ idle, total float64 }

func readCPUTimes() (cpuTimes, error) {
	text, err := os.ReadFile("/proc/stat")
	if err != nil {
		return cpuTimes{}, fmt.Errorf("read the CPU load: %w", err)
	}

	var user, nice, system, idle, iowait, irq, softirq, steal float64
	_, err = fmt.Sscan(strings.TrimPrefix(string(text), "cpu"), &user, &nice, &system, &idle, &iowait, &irq, &softirq, &steal)
	if err != nil {
		return cpuTimes{}, fmt.Errorf("read the CPU load from /proc/stat: %w", err)
	}

	return cpuTimes{idle: idle + iowait, total: user + nice + system + idle + iowait + irq + softirq + steal}, nil
}
