package keys

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/environment"
)

// packagedKey is the path of the key file when isthmus is installed from a distribution package.
const packagedKey = "/etc/isthmus/key"

// Problems reports problems with the settings and secret files that the plugin started with.
func (l Loaded) Problems() []problem.Problem {
	out := slices.Clone(l.cfg.Warnings)
	key := l.cfg.KeyFile
	switch {
	case !l.usesCopy || key.Missing:
	case environment.IsSystemdService():
		key = config.SecretFile{Name: packagedKey, Path: packagedKey}
	default:
		out = append(out, problem.New(problem.KeyKept, problem.Facts{}))
	}

	if !l.IsSet() {
		out = append(out, problem.New(problem.ClusterKeyless, problem.Facts{}))
	}
	if l.cfg.LacksBGPPassword() {
		out = append(out, problem.New(problem.PasswordEmpty, problem.Facts{Subject: l.cfg.PasswordFile.Name}))
	}

	out = append(out, changedKeyProblems(key, l.cfg.State, l.Key)...)
	return slices.Concat(out, fileProblems(key, l.cfg.State, config.KeyCopy), fileProblems(l.cfg.PasswordFile, l.cfg.State, config.PasswordCopy))
}

// changedKeyProblems reports a key file from which the next start would not arrive at the key in use. It predicts the
// decisions of loadKey and readClusterKey. The warning must come before that start, which overwrites the stored copy.
func changedKeyProblems(file config.SecretFile, state string, inUse Key) []problem.Problem {
	if file.Name == "" || file.Outside != "" {
		return nil
	}

	key, legacy, err := file.ReadKey()
	if errors.Is(err, fs.ErrNotExist) { // fileProblems reports a missing file.
		return nil
	}
	if len(key) > 0 && inUse.descendsFrom(key) {
		return nil
	}

	stored, err := os.ReadFile(filepath.Join(state, config.KeyCopy))
	if err != nil || bytes.Equal(legacy, stored) {
		return nil
	}

	state = environment.StateOnHost(state)
	return []problem.Problem{problem.New(problem.KeyChanged, problem.Facts{
		Subject: file.Name, Words: problem.Words{"copy": filepath.Join(state, config.KeyCopy)},
	})}
}

// fileProblems checks a secret file for unsafe permissions, and reports if it is missing while its copy in the state
// directory is in use.
func fileProblems(f config.SecretFile, state, copyName string) []problem.Problem {
	if f.Name == "" || f.Outside != "" { // The warnings about settings cover a file outside /etc.
		return nil
	}

	info, err := f.Stat()
	if err == nil && copyName == config.KeyCopy && info.Mode().Perm()&0o077 != 0 {
		return []problem.Problem{problem.New(problem.KeyReadable, problem.Facts{Subject: f.Name, Seen: fmt.Sprintf("%04o", info.Mode().Perm())})}
	}
	if !errors.Is(err, fs.ErrNotExist) || !disk.Exists(filepath.Join(state, copyName)) { // without a copy, the secret is not in use
		return nil
	}

	state = environment.StateOnHost(state)
	remedy := problem.RestoreCommand(f.Name, filepath.Join(state, copyName))
	if f.Mounted {
		return []problem.Problem{problem.New(problem.MountAtRisk, problem.Facts{Subject: f.Name, Words: problem.Words{"mend": remedy}})}
	}

	return []problem.Problem{problem.New(problem.FileGone, problem.Facts{Subject: f.Name, Words: problem.Words{"mend": remedy}})}
}
