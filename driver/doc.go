// Package driver answers Docker's NetworkDriver calls. It stores what Docker asked for and
// keeps the kernel, the records of this host and the cluster's registry as that requires.
//
//	network.go, endpoint.go, join.go, ports.go   Docker's calls: they edit the intent on disk, and wait for a pass that includes the edit
//	agree.go       has the cluster agree on a new network; registrar.go tells it all the time which ones this host has
//	addresses.go   which addresses containers and the host may use
//	store.go       keeps the intent on disk
//	inventory.go   what was found on this host, in sandboxes too
//	world.go       adds up what the parts know: World, from which a plan is made, and whether this host is cut off
//	underlay.go    this host's VTEP and MTU, narrow paths, and the VTEPs that users name
//	routers.go     what BGP announces and imports; lan.go what a LAN and its DHCP server have to know
//	plan           pure: from intent and World to what this host should hold
//	reconcile      applies plans, again and again
//	monitor        asks other hosts how they are reached
//
// No call changes the kernel by itself, but for Join: it makes the one interface that Docker
// will take. No call waits for another host where this one has what it takes.
//
// # Traps
//
//   - Address management asks the driver, and the driver asks it. Neither may hold a lock
//     meanwhile that the answers need.
//   - The stored state may be older than the containers: a disk was set back. Containers that
//     it does not know are found in their sandboxes, and treated as endpoints while they are
//     there. Nothing is removed before the sandboxes were looked into once, and even then
//     Docker may be starting a container.
//   - The cluster's definition of a network is stored with the intent: containers start
//     without the ledger.
package driver
