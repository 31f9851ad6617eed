package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// withTrafficCheck matches the versions since 0.8.0. Earlier releases usually have a commit as their version.
var withTrafficCheck = regexp.MustCompile(`^v?([1-9]\d*|0\.([89]|\d\d+))\.`)

// readBaseline reads the output of isthmus status --json of any release.
func readBaseline(file string) (problem.Baseline, error) {
	var saved struct {
		Version  string
		Problems []problem.Problem
		Members  []cluster.Member
	}

	text, err := readText(file)
	if err != nil {
		return problem.Baseline{}, fmt.Errorf("read baseline: %w", err)
	}
	if json.Unmarshal(text, &saved) != nil || saved.Version == "" {
		return problem.Baseline{}, errors.New("read baseline: the file does not contain the output of isthmus status --json")
	}

	isEarlier := func(m cluster.Member) bool {
		return m.State == cluster.Alive && !m.Info.RecentInstall && !withTrafficCheck.MatchString(m.Info.Version)
	}

	return problem.Baseline{Problems: saved.Problems, TestsTraffic: !slices.ContainsFunc(saved.Members, isEarlier)}, nil
}
