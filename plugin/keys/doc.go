// Package keys loads, generates and rotates the cluster key, and checks the files that contain secrets.
//
// A rotation has four steps:
//
//  1. Rotator.Rotate runs on the host where the user ran the command. It tells all live hosts to store the new key, and
//     then to use it.
//  2. Each host stops its components with ErrRotated, and immediately opens them again in the same process.
//  3. Load returns the new key, from which the transport and the driver derive their secrets.
//  4. Rotator.Run renews the WireGuard key pair, and fetches any key that this host has missed.
package keys
