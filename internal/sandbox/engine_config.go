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
)

const configFlag = "--config-file"

// EngineConfig is how dockerd is configured. Docker's API omits most of these settings.
type EngineConfig struct {
	Args    []string // the command line
	Content []byte   // the configuration file, which is optional

	// Hidden is the path of a configuration file that this process cannot access. A managed plugin without
	// CAP_SYS_PTRACE sees only /etc.
	Hidden string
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
	config := EngineConfig{Args: e.args}
	file := cmp.Or(flagValue(e.args, configFlag), daemonjson.DefaultPath)
	path := hostfs.Path(host, file)

	if e.IsAccessible() {
		path = e.path(file)
	} else if target := hostfs.Resolve(host, file); host != "/" && target != os.DevNull && !strings.HasPrefix(target, "/etc/") {
		config.Hidden = target
		return config, nil
	}

	var err error
	if config.Content, err = os.ReadFile(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return config, err
	}

	return config, nil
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
