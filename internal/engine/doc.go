// Package engine is a client for the API of the local Docker Engine. It provides information that Docker does not pass
// to a network driver: container names, health status, and networks that were removed without notice.
//
// A Mirror follows the engine's events, and is the only component that does. Other components subscribe to it.
//
// While handling a driver call, use only list requests, and always with a timeout. The engine holds a container's lock
// while it waits for the driver, and during boot it answers no requests until its containers have started.
package engine
