// Package page serves the read-only status page. The page shows the cluster's problems and their remedies, followed by
// its hosts, the paths between them, and its networks, containers and events.
//
// For each request, the handler takes a Snapshot of this host, adds the View of each other host, and composes an
// Overview (compose.go), which the scripts in web/ render. A problem as reported by one host is an observation, and
// observations of the same problem are merged into a group (problem.go). The page is served as a single HTML document,
// so it loads no external resources.
package page
