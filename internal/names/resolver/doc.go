// Package resolver implements the DNS server for one sandbox. It answers queries for the names of containers in the
// cluster, and forwards all other queries unchanged to Docker's resolver. With a [Zone], it serves the host instead.
// If the container's network policy refuses a forwarded query, the server repeats it in the form of package localquery.
//
// A host may have a thousand sandboxes, most of which send no queries. An idle server therefore uses only two
// goroutines with small stacks, and holds no buffers or timers.
package resolver
