// Package names provides DNS service discovery, so that containers can find each other by name on all hosts of a
// network.
//
// Each host publishes the names of its containers in their endpoint records. The [Directory] collects the names from
// all hosts. In each sandbox, a resolver answers queries from the directory, and forwards all other queries to Docker's
// resolver.
package names
