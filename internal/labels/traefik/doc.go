// Package traefik adapts a [labels.View] for Traefik. It is pure.
//
// Traefik removes a router that conflicts with another, that refers to something undefined, or whose container it rejects or
// no longer sees. A less specific router then takes the requests, possibly without authentication. [Adapt] does not predict
// such removals. It adds a guard below each protected router, which answers with an error whenever that router is missing.
//
// # Traps
//
//   - No container gets a definition of another container. Traefik refuses a name that containers define differently.
//   - Never remove one router from a container, because its other routers would take the requests. Omit the container.
//   - Traefik rejects a container as a whole, so each guard is a container of its own, and copies as few fields as possible.
//   - Rules and other label values must not appear in a [Report] or in an error.
package traefik
