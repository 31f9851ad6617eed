package container

import (
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// taskSuffix matches what follows the name of the service in the container name of a Swarm task: a slot or a node ID, and
// the task ID.
var taskSuffix = regexp.MustCompile(`^\.[0-9a-z]+\.[0-9a-z]{25}$`)

// DNSNames returns the lowercase names that resolve to a container. The container is also a backend for these names.
func DNSNames(r cluster.Record) []string { return lowercase(r.Names) }

// TaskNames returns the lowercase names for which a Swarm task is a backend. Docker's resolver answers these names, unless
// they have service addresses.
func TaskNames(r cluster.Record) []string {
	if r.Services == "" {
		return nil
	}

	suffix, ok := strings.CutPrefix(r.Name, r.Services.List()[0])
	if !ok || !taskSuffix.MatchString(suffix) {
		return nil
	}

	return lowercase(r.Services)
}

// ReplicaNames returns the lowercase names that a container shares with its replacements.
func ReplicaNames(r cluster.Record) []string {
	if isGuest := r.Names == ""; isGuest {
		return lowercase(r.Services)
	}

	return slices.Concat(DNSNames(r), TaskNames(r))
}

// PolicyNames returns the lowercase names by which allow lists and traces can refer to a container, whether or not it is
// ready. As in DNS, tasks.NAME exists only for Swarm services and for the given services.
func PolicyNames(r cluster.Record, services []vip.Service) []string {
	own := DNSNames(r)
	names := slices.Concat(own, lowercase(r.Services))

	for _, name := range TaskNames(r) {
		names = append(names, vip.TasksPrefix+name)
	}

	for _, s := range services {
		if slices.Contains(own, s.Name) {
			names = append(names, vip.TasksPrefix+s.Name)
		}
	}

	return names
}

func lowercase(names cluster.Names) []string {
	return cluster.Names(strings.ToLower(string(names))).List()
}
