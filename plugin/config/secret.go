package config

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/isthmus-net/isthmus/internal/hostfs"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// minSecret is the least length of the cluster's secret, in bytes.
const minSecret = 16

// noKey, as CLUSTER_KEY, is no key, also for a host that had one.
const noKey = "none"

// Secret is the cluster's secret. It prints as whether it is set.
type Secret []byte

func (s Secret) String() string {
	if len(s) == 0 {
		return "none"
	}
	return "set"
}

// GoString and MarshalText keep the secret out of %#v and JSON.
func (s Secret) GoString() string { return s.String() }

func (s Secret) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// secretIn finds the secret in what people wrote: without comments, and without quotes around it. A short one needs them to
// be long enough, and has them.
func secretIn(written []byte) string {
	text := strings.TrimSpace(Text(written))
	key := unquote(text)
	if key == text {
		key = unquote(strings.TrimSpace(withoutComments(text)))
	}
	if key = strings.TrimSpace(key); len(key) < minSecret {
		return literal(written)
	}
	return key
}

// literal is how the first releases found the secret: all but the spaces around it belonged to it.
func literal(written []byte) string { return strings.TrimSpace(string(written)) }

// SecretText is what people write into a file for a secret: that in quotes, where some of it would not be taken for a part.
func SecretText(s Secret) string {
	if secretIn(s) == string(s) {
		return string(s)
	}
	return `"` + string(s) + `"`
}

// readSecret takes the secret from the text of the key file or from the value, and also as the first releases did.
func readSecret(file SecretFile, b []byte, given string) (key, before Secret, err error) {
	inFile, value := secretIn(b), secretIn([]byte(given))
	if file.Name != "" && !file.Gone && inFile == "" {
		return nil, nil, errors.New("read key file: the file is empty; fill it with the output of isthmus invite --key on another host, or generate a key with: head -c 32 /dev/urandom | base64")
	}
	if inFile != "" && value != "" && inFile != value {
		return nil, nil, errors.New("read cluster key: the key file and CLUSTER_KEY differ; set only one of them")
	}
	if inFile == "" {
		b = []byte(given)
	}
	if key = Secret(secretIn(b)); len(key) > 0 && len(key) < minSecret {
		return nil, nil, fmt.Errorf("read cluster key: the key has %d bytes, but at least %d are required; generate a key with: head -c 32 /dev/urandom | base64", len(key), minSecret)
	}
	if literal(b) != string(key) {
		before = Secret(literal(b))
	}
	return key, before, nil
}

// The directory of the state has copies of the secrets with which this host ran last.
const (
	KeyCopy      = "key"
	PasswordCopy = "bgp-passwords"
)

// SecretFile is where the key is from, or the passwords of routers. Zero: there is no file.
type SecretFile struct {
	Name    string // as people on the host know it
	Path    string // where this process finds it
	Mounted bool   // by the engine, which does not start without it
	Gone    bool   // when it was to be read
	Outside string // the target of a symbolic link that leaves /etc, which a managed plugin cannot follow; the file counts as Gone
}

// Stat examines the file. It follows the host's symbolic links again, because they may have changed.
func (f SecretFile) Stat() (fs.FileInfo, error) { return os.Stat(f.resolved()) }

func (f SecretFile) resolved() string {
	if name, onHost := strings.CutPrefix(f.Path, hostFiles+"/"); onHost && managed() {
		return hostfs.Path(hostFiles, name)
	}
	return f.Path
}

// checkOutside handles a file that is out of the plugin's sight. That is only a warning if the plugin can run without the file.
func (f SecretFile) checkOutside(c *Config, mount string, needed bool) error {
	if f.Outside == "" {
		return nil
	}
	p := problem.New(problem.FileOutside, problem.Facts{Subject: f.Name, Seen: f.Outside, Words: problem.Words{"mount": mount}})
	if needed {
		return errors.New(p.String())
	}
	c.Warnings = append(c.Warnings, p)
	return nil
}

func managed() bool { return disk.Exists(filepath.Join(hostFiles, "proc/1")) }

// hostFiles is where a managed plugin has the host's /etc. Others have nothing there.
var hostFiles = hostfs.Root

// readSecretFile reads the file that a setting names, or else the mount that a managed plugin has for it.
//
// A setting is the safer way, since /etc is always there. If the source of a mount is gone, the engine fails to start the plugin
// and leaves it enabled, without a client (moby, plugin/manager_linux.go, enable). It then asks that client for the capabilities
// of the driver, and panics (libnetwork/drivers/remote/driver.go, in Init; seen with 20.10 and 26): no container runs.
func readSecretFile(setting, name, mount string) (SecretFile, []byte, error) {
	managed := managed()
	f := SecretFile{Name: name, Path: name, Mounted: managed && name == mount}
	if managed && !f.Mounted && name != os.DevNull {
		if !strings.HasPrefix(filepath.Clean(name), "/etc/") { // the value may be the secret itself
			return SecretFile{}, nil, fmt.Errorf("read %s: the value must be the path of a file in /etc, because the plugin cannot access other files on the host", setting)
		}
		f.Path = hostFiles + name // not cleaned, because ".." may follow a link
		if target := hostfs.Resolve(hostFiles, name); !strings.HasPrefix(target, "/etc/") {
			f.Gone, f.Outside = true, target
			return f, nil, nil
		}
	}
	b, err := os.ReadFile(f.resolved())
	switch {
	case errors.Is(err, fs.ErrNotExist) && name == mount: // a plain install has no mounts
		return SecretFile{}, nil, nil
	case errors.Is(err, fs.ErrNotExist):
		f.Gone = true
		return f, nil, nil
	case err != nil:
		return SecretFile{}, nil, fmt.Errorf("read %s: %w; specify a readable file, or unset the setting", setting, err)
	}
	if mounted, _ := os.ReadFile(mount); managed && len(mounted) > 0 && !bytes.Equal(mounted, b) {
		return SecretFile{}, nil, fmt.Errorf("read %s: the file differs from the file mounted by %s.source; set only one of them", setting, filepath.Base(mount))
	}
	if info, err := f.Stat(); err != nil || !info.Mode().IsRegular() { // /dev/null is not
		return SecretFile{}, b, nil
	}
	return f, b, nil
}
