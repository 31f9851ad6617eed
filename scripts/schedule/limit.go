package main

import (
	"os"
	"slices"
	"strings"
	"time"
)

// slowdown is how much longer than its expected duration a test can take on a slow machine.
const slowdown = 2

// A limit omits the tests of the rotation that would end after a deadline. The other tests always run.
type limit struct {
	deadline time.Time // zero for none
	omitted  []string
}

// prioritize moves the tests of the rotation to the end of a queue, except those that need the machine.
func (l *limit) prioritize(queue []test) []test {
	if l.deadline.IsZero() {
		return queue
	}

	isLast := func(t test) bool { return t.isRotated && !t.needsMachine }
	last := slices.DeleteFunc(slices.Clone(queue), func(t test) bool { return !isLast(t) })

	return append(slices.DeleteFunc(queue, isLast), last...)
}

// omits reports whether it is too late for a test, and then records its name.
func (l *limit) omits(t test, now time.Time) bool {
	end := now.Add(slowdown * time.Duration(t.seconds) * time.Second)

	isLate := t.isRotated && !l.deadline.IsZero() && end.After(l.deadline)
	if isLate {
		l.omitted = append(l.omitted, t.name)
	}

	return isLate
}

// report writes the names of the omitted tests to a file, if there are any.
func (l *limit) report(path string) error {
	if len(l.omitted) == 0 {
		return nil
	}

	return os.WriteFile(path, []byte(strings.Join(l.omitted, "\n")+"\n"), 0o644)
}
