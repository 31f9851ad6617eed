// Package autopilot decides which hosts are Raft voters. Clusters of 1–2 hosts have one voter, clusters of 3–6 have
// three, and larger clusters have five.
//
// [Next] is a pure function. The leader passes it the current servers, the candidates and their health, makes the
// single change that it returns, and calls it again. Next never returns a change that would leave fewer healthy voters
// than a quorum. It adds a server before it removes one. It does not settle on an even number of voters, which
// tolerates no more failures than the next lower odd number.
//
// hashicorp/raft-autopilot is not used for three reasons. It promotes every server. It knows only existing servers,
// while the main question here is which host should become a server. And it can be tested only as a whole, with Raft
// and a clock.
package autopilot
