// Package intent describes what Docker has requested on this host: networks with their options, endpoints, and
// published ports. All types are plain values. The driver stores them, and package plan translates them into kernel
// objects.
//
// A network is identified by its address pools. Docker networks on one host that have the same pools form a single
// cluster network (see Merged) and share one set of interfaces.
//
// An ipvlan interface, or a macvlan interface with macvlan_mode=passthru, uses the MAC address of its parent. Its
// endpoint therefore has no MAC address and is identified by the name with which the interface was created.
package intent
