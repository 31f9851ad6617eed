package sandbox

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/isthmus-net/isthmus/internal/daemonjson"
	"github.com/isthmus-net/isthmus/internal/hostfs"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const configFlag = "--config-file"

// configCopy is where the operator can provide a copy of a configuration file that is outside /etc. The Docker snap has a
// fixed path for that file, and shows new files only in the existing directories of /etc.
const configCopy = "/etc/default/isthmus-daemon.json"

// EngineConfig is how dockerd is configured. Docker's API omits most of these settings.
type EngineConfig struct {
	PID     string   // empty until an engine has run
	Args    []string // the command line
	File    string   // the path of the configuration file on the host
	Content []byte   // the content of that file; empty after an error
}

// ReadEngineConfig returns the configuration of the host's engine. Until an engine has run, it reads the default file.
// Among several engines, it prefers the engine that uses that file.
func ReadEngineConfig() (EngineConfig, error) {
	engines.mu.Lock()
	defer engines.mu.Unlock()

	engines.refresh(searchWhileIdle)

	var chosen Engine
	for i, e := range engines.found {
		if i == 0 || flagValue(e.args, configFlag) == "" {
			chosen = e
		}
	}

	return chosen.readConfig(cmp.Or(engines.host, "/"))
}

func (e Engine) readConfig(host string) (EngineConfig, error) {
	named := flagValue(e.args, configFlag)
	config := EngineConfig{PID: e.PID, Args: e.args, File: cmp.Or(named, daemonjson.DefaultPath)}

	target := hostfs.Resolve(host, config.File)
	path := filepath.Join(host, target)

	var errMissing error // Like dockerd, accept a missing file only at the default path.
	if named != "" {
		errMissing = fs.ErrNotExist
	}

	switch {
	case e.IsAccessible():
		path = e.path(config.File)
	case target == os.DevNull:
		return config, nil
	case host != "/" && !strings.HasPrefix(target, "/etc/"): // A managed plugin without CAP_SYS_PTRACE sees only /etc.
		config.File = configCopy
		path = hostfs.Path(host, configCopy)
		errMissing = problem.New(problem.DaemonHidden, problem.Facts{Subject: target, Words: problem.Words{"copy": configCopy}})
	}

	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return config, errMissing
	}
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		return config, pathErr.Err // The path has no meaning on the host.
	}

	config.Content = content

	return config, err
}

// readExecRoot reads the option exec-root from the command line or the configuration file.
func (e Engine) readExecRoot(host string) string {
	// The driver reports an unreadable file, and the status reports sandboxes that are not in the resulting directory.
	config, _ := e.readConfig(host)
	file, _ := daemonjson.Parse(config.Content)

	return filepath.Clean(cmp.Or(flagValue(e.args, "--exec-root"), file.ExecRoot, filepath.Dir(Dir)))
}

// flagValue returns the last value of a flag, or "".
func flagValue(args []string, flag string) (value string) {
	for i, arg := range args {
		if rest, ok := strings.CutPrefix(arg, flag+"="); ok {
			value = rest
		} else if i > 0 && args[i-1] == flag {
			value = arg
		}
	}

	return value
}
