// Package page serves a page for people with a browser: what is wrong in the cluster, and how to mend it, then its hosts, the
// ways between them, networks, containers and events. It changes nothing.
//
// A request takes a Snapshot of this host, adds what other hosts told of themselves (compose.go), and composes the Answer, which
// web/ draws. Each problem that a host says is a claim; those of one thing become a line. All parts of the page are one file when
// they are sent, so that it needs nothing from elsewhere.
package page
