// Package labels decides which labels of a container a host publishes, and what a reader sees of them. It is pure.
//
// The network option labels.NAME=PREFIX makes the containers named NAME readers. Each host adds a [Listing] to the gossip
// record of each container in such a network. The host of a reader combines the listings into a [View], which package api
// serves in the format of Docker's API.
//
// A reader gets all selected labels of a container, or does not see the container. With only some of the labels, a proxy
// could create a route without its authentication.
//
// Labels can contain password hashes, so they must not appear in errors, logs or reports.
package labels
