// Package traffic tests whether local containers reach the containers on other hosts. It measures only the effect, and
// so also detects the faults for which isthmus has no diagnosis.
//
//	checker.go   runs the tests, and reports the losses
//	schedule.go  pure code that decides what to test, and when a loss counts as a problem
//	ends.go      pure code that lists the paths to a host, and chooses the containers
//	exchange.go  the protocol in which two hosts test their paths in both directions
//	outcome.go   pure functions that compare the observations of the two hosts
//	tap/         sends and captures the packets inside a container
//
// A packet counts as lost only if the sender's host has seen it leave the container, and the receiver's host has watched
// the other container for long enough. Every other result is unknown, and is never reported.
package traffic
