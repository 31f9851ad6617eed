// Package portmap reserves the published ports of this host. It binds a socket to each port, so that no other program
// can use a port that is forwarded to a container. An endpoint gets either all of the ports that it requests or none of
// them.
package portmap
