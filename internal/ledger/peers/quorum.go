package peers

import (
	"slices"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// A leader reports a change of the voters after it is committed, but elections use the latest configuration in each log.
// Without a leader, the last reported list can therefore have a quorum although no server can win an election.

// LatestServers returns the servers that this host reports to other hosts. While it is a server without a leader, they
// are the latest configuration in its log. Otherwise they are the result of Servers.
func (d *Directory) LatestServers() []rpc.Server {
	known, state, r := d.Servers(), d.Cache.State(), d.Self.Replica()
	available, _ := d.Self.Available.Get()
	if available || r == nil || r.Gen != state.Gen || !r.Includes(r.ID) {
		return known
	}

	var latest []rpc.Server
	for _, s := range r.Servers() {
		host := storage.HostOf(s.ID)
		server := rpc.Server{ID: string(s.ID), Host: host, Name: state.Hosts[host].Name, Address: state.Hosts[host].Address}
		if i := slices.IndexFunc(known, func(k rpc.Server) bool { return k.ID == server.ID }); i >= 0 {
			server = known[i]
		}

		server.Suffrage = rpc.Nonvoting
		if s.Suffrage == raft.Voter {
			server.Suffrage = rpc.Voting
		}

		latest = append(latest, server)
	}

	return latest
}

// QuorumServers returns the servers whose voters are counted in the status and in errors. They are the result of
// Servers, unless this host has no leader and the last search found a server that is waiting for other voters.
func (d *Directory) QuorumServers() []rpc.Server {
	available, _ := d.Self.Available.Get()

	d.mu.Lock()
	defer d.mu.Unlock()

	if available || d.blocking == nil {
		return d.servers
	}

	return d.blocking
}

// findBlocking returns the configuration of a server in which the responders are no quorum, although they are a quorum
// of Servers. It returns nil if there is none, or if any server has a leader.
func (d *Directory) findBlocking(all []Answer, responders map[cluster.HostID]bool) []rpc.Server {
	if !hasQuorum(d.Servers(), responders) {
		return nil
	}

	gen := d.Cache.State().Gen
	configurations := [][]rpc.Server{d.LatestServers()}
	for _, a := range all {
		if a.Err != nil || !responders[a.Info.Host] || a.Info.Gen < gen {
			continue
		}
		if a.Info.Leader != "" {
			return nil
		}

		configurations = append(configurations, a.Info.Servers)
	}

	for _, servers := range configurations {
		if len(servers) > 0 && !hasQuorum(servers, responders) {
			return servers
		}
	}

	return nil
}

// hasQuorum reports whether the responders include a majority of the voters among servers.
func hasQuorum(servers []rpc.Server, responders map[cluster.HostID]bool) bool {
	answered, voters := countVoters(servers, responders)
	return answered > voters/2
}

// countVoters returns how many voters among servers have responded, and the total number of voters.
func countVoters(servers []rpc.Server, responders map[cluster.HostID]bool) (answered, voters int) {
	for _, s := range servers {
		if s.Suffrage != rpc.Voting {
			continue
		}

		voters++
		if responders[s.Host] {
			answered++
		}
	}

	return answered, voters
}
