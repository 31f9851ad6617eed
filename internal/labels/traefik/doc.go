// Package traefik adapts a [labels.View] to the way in which Traefik combines the labels of several containers. It is pure.
//
// Traefik removes a router, middleware or service that two containers define differently, and then every router that refers
// to something undefined. A less specific router takes the requests of a removed router, and may serve them without
// authentication. On several hosts, each rolling update and each host failure could cause this. [Adapt] therefore leaves
// Traefik nothing to remove.
//
// The model follows pkg/provider/docker/config.go and pkg/provider/merge.go in Traefik 2.11 and 3.7.
//
// # Traps
//
//   - Never remove one router from a container, because its other routers would take the requests. Omit the container, or
//     rename the router.
//   - Definitions that differ only in their text may count as different, because the result is safe. The reverse is not.
//   - A container without a service or a router gets an implicit one, which has the name of its Compose service.
//   - Rules and other label values must not appear in a [Report].
package traefik
