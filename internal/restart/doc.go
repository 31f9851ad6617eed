// Package restart retries the start of containers that failed to start because of a temporary error in isthmus.
//
// Docker applies a restart policy when a container exits, but does not retry a failed start (moby, daemon/daemon.go,
// restore, and daemon/monitor.go). After a power failure, a parent interface, a DHCP server or the cluster's quorum may
// become available later than the engine.
//
// Only a start that Docker itself attempted is retried. After a failed docker start, the user may have run docker stop,
// which leaves no trace on a container that is not running (moby, daemon/stop.go). Such containers are only reported.
//
//	marker.go   records in the error of a start whether Docker attempted it; the engine stores that error
//	retries.go  stores which containers are being retried, because each attempt replaces the error
//	restart.go  starts these containers
//	problems.go reports the containers that are not running
package restart
