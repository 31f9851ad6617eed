// Package engine asks the Docker engine of this host by its API, for what a
// network driver is not told: names, health, and networks that went in silence.
//
// Within a call of the driver, only lists may be requested, and only with a timeout. An engine holds the lock of a container
// while it waits for the driver, and at boot it answers no request before its containers have started.
package engine
