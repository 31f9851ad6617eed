// Package api serves a [labels.View] inside the sandbox of its reader, as a read-only part of Docker's API.
//
// The listener is on the loopback interface of the sandbox, so the sandbox identifies the client, and no password is needed.
// All answers come from memory. No request reaches the engine.
//
// # Traps
//
//   - Traefik removes the routes of a container that is missing from a list or whose inspection fails. Caddy also treats a
//     failed list as empty. Requests therefore wait instead of failing, and a shutdown waits for the clients.
//   - Traefik lists and inspects all containers after each event, so events are combined.
//   - Inspections from two views could combine to a conflict, so Traefik gets them from the view of its latest list.
//   - Traefik and Caddy subscribe to events separately from their first list, so each subscription starts with an event.
//   - Caddy exits if its first request fails, which can happen before the engine reports the container. Every sandbox in a
//     network with readers therefore has a listener at first.
package api
