package plugin

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
)

// changedKeyProblems reports a key file from which the next start would not arrive at the key in use. It predicts the
// decisions of loadKey and readClusterKey. The warning must come before that start, which overwrites the stored copy.
func changedKeyProblems(file config.SecretFile, state string, inUse clusterKey) []problem.Problem {
	if file.Name == "" || file.Outside != "" {
		return nil
	}

	key, legacy, err := file.ReadKey()
	if errors.Is(err, fs.ErrNotExist) { // fileProblems reports a missing file.
		return nil
	}
	if string(key) == inUse.Key || slices.Contains(inUse.Replaced, keyDigest(string(key))) {
		return nil
	}

	stored, err := os.ReadFile(filepath.Join(state, config.KeyCopy))
	if err != nil || bytes.Equal(legacy, stored) {
		return nil
	}

	if dir, err := managedState(); err == nil {
		state = dir
	}
	return []problem.Problem{problem.New(problem.KeyChanged, problem.Facts{
		Subject: file.Name, Words: problem.Words{"copy": filepath.Join(state, config.KeyCopy)},
	})}
}
