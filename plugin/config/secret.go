package config

import (
	"bytes"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/isthmus-net/isthmus/internal/hostfs"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/textfile"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// minSecretLength is the minimum length of the cluster key, in bytes.
const minSecretLength = 16

// noKey is a value of CLUSTER_KEY that means the same as an empty value.
const noKey = "none"

// Secret holds a key or password. When printed, it reveals only whether it is set.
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

// GenerateKey returns a new random cluster key.
func GenerateKey() string {
	raw := make([]byte, 32)
	rand.Read(raw) // It never fails.

	return base64.StdEncoding.EncodeToString(raw)
}

// parseSecret extracts the secret from user input by removing comments and surrounding quotes. If the result would be
// too short, they are kept as part of the secret.
func parseSecret(written []byte) string {
	text := strings.TrimSpace(decodeKey(written))
	key := unquote(text)
	if key == text {
		key = unquote(strings.TrimSpace(withoutComments(text)))
	}
	if key = strings.TrimSpace(key); len(key) < minSecretLength {
		return parseLegacySecret(written)
	}
	return key
}

// decodeKey converts a key file or the value of CLUSTER_KEY to text.
//
// The conversion is a stored format and must never change, because all hosts must derive the same key from the same bytes,
// whatever their release. Unlike textfile.Decode, it accepts binary content. If that content has a zero byte and no
// byte-order mark, it counts as UTF-16 in the byte order that the positions of the zero bytes indicate.
func decodeKey(b []byte) string {
	var zeros [2]int
	for i, c := range b {
		if c == 0 {
			zeros[i%2]++
		}
	}

	var unmarked transform.Transformer = transform.Nop
	switch {
	case zeros[0] > zeros[1]:
		unmarked = unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM).NewDecoder()
	case zeros[1] > 0:
		unmarked = unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM).NewDecoder()
	}

	if decoded, _, err := transform.Bytes(unicode.BOMOverride(unmarked), b); err == nil {
		b = decoded
	}

	return strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(b))
}

// parseLegacySecret extracts the secret as releases before 0.3.0 did, by removing only the surrounding whitespace.
func parseLegacySecret(written []byte) string { return strings.TrimSpace(string(written)) }

// FormatSecret returns the text to write to a key file for s. It adds quotes if parseSecret would otherwise strip part
// of the secret.
func FormatSecret(s Secret) string {
	if parseSecret(s) == string(s) {
		return string(s)
	}
	return `"` + string(s) + `"`
}

// readSecret returns the key from the contents b of the key file, or else from the value of CLUSTER_KEY. If
// releases before 0.3.0 would have parsed the same text differently, it also returns their result.
func readSecret(file SecretFile, b []byte, given string) (key, legacy Secret, err error) {
	inFile, value := parseSecret(b), parseSecret([]byte(given))
	if file.Name != "" && !file.Missing && inFile == "" {
		return nil, nil, errors.New("read key file: the file is empty; fill it with the output of isthmus invite --key on another host, or generate a key with: head -c 32 /dev/urandom | base64")
	}
	if inFile != "" && value != "" && inFile != value {
		return nil, nil, errors.New("read cluster key: the key file and CLUSTER_KEY differ; set only one of them")
	}
	if inFile == "" {
		b = []byte(given)
	}
	if key = Secret(parseSecret(b)); len(key) > 0 && len(key) < minSecretLength {
		return nil, nil, fmt.Errorf("read cluster key: the key has %d bytes, but at least %d are required; generate a key with: head -c 32 /dev/urandom | base64", len(key), minSecretLength)
	}
	if parseLegacySecret(b) != string(key) {
		legacy = Secret(parseLegacySecret(b))
	}
	return key, legacy, nil
}

// These files in the state directory contain copies of the secrets that this host last ran with.
const (
	KeyCopy      = "key"
	PasswordCopy = "bgp-passwords"
)

// SecretFile describes the file that contains the cluster key or the BGP passwords. The zero value means that there is
// no file.
type SecretFile struct {
	Name    string // path on the host, as shown to users
	Path    string // path at which this process accesses the file
	Mounted bool   // mounted by the engine, which does not start if the file is missing
	Missing bool   // the file did not exist when the settings were read
	Outside string // the target of a symbolic link that leaves /etc, which a managed plugin cannot follow; the file counts as missing
}

// Stat examines the file. It follows the host's symbolic links again, because they may have changed.
func (f SecretFile) Stat() (fs.FileInfo, error) { return os.Stat(f.resolved()) }

func (f SecretFile) resolved() string {
	if name, onHost := strings.CutPrefix(f.Path, hostRoot+"/"); onHost && managed() {
		return hostfs.Path(secretRoot(), name)
	}
	return f.Path
}

// checkOutside reports a file that the plugin cannot access because it is outside /etc. This is an error if the file is
// needed, and otherwise a warning.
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

// LacksBGPPassword reports whether BGP runs with a password file that contains no password. /dev/null is not such a file.
func (c Config) LacksBGPPassword() bool {
	passwords, _ := textfile.Decode(c.Passwords) // Settings.Check has reported any error.

	return c.PasswordFile.Name != "" && len(c.BGP.Peers) > 0 && strings.TrimSpace(passwords) == ""
}

func managed() bool { return disk.Exists(filepath.Join(hostRoot, "proc/1")) }

// hostRoot is the directory under which a managed plugin sees the host's /etc. It does not exist in other
// installations.
var hostRoot = hostfs.Root

// secretRoot returns the directory in which a managed plugin finds the current content of the host's /etc. In the mount
// namespace of the Docker snap, /etc is a tmpfs with the entries that existed when snapd created the namespace. The root
// directory of the host's first process shows the original, but requires CAP_SYS_PTRACE.
func secretRoot() string {
	var etc unix.Statfs_t
	isCopy := unix.Statfs(filepath.Join(hostRoot, "etc"), &etc) == nil && etc.Type == unix.TMPFS_MAGIC

	if root := filepath.Join(hostRoot, "proc/1/root"); isCopy && disk.Exists(filepath.Join(root, "etc")) {
		return root
	}

	return hostRoot
}

// readSecretFile reads the file that a setting names, or else the corresponding mount of a managed plugin.
//
// The setting is safer than the mount, because /etc always exists. If the source of a mount is missing, the engine
// fails to start the plugin but leaves it enabled, without a client (moby, plugin/manager_linux.go, enable). The engine
// then asks that client for the driver's capabilities and panics (libnetwork/drivers/remote/driver.go, in Init; seen
// with 20.10 and 26), so no container can run.
func readSecretFile(setting, name, mount string) (SecretFile, []byte, error) {
	managed := managed()
	f := SecretFile{Name: name, Path: name, Mounted: managed && name == mount}
	if managed && !f.Mounted && name != os.DevNull {
		if !strings.HasPrefix(filepath.Clean(name), "/etc/") { // do not quote the value, which may be the secret itself
			return SecretFile{}, nil, fmt.Errorf("read %s: the value must be the path of a file in /etc, because the plugin cannot access other files on the host", setting)
		}
		f.Path = hostRoot + name // not cleaned, because ".." may follow a link
		if target := hostfs.Resolve(secretRoot(), name); !strings.HasPrefix(target, "/etc/") {
			f.Missing, f.Outside = true, target
			return f, nil, nil
		}
	}
	b, err := os.ReadFile(f.resolved())
	switch {
	case errors.Is(err, fs.ErrNotExist) && name == mount: // a standalone installation has no mounts
		return SecretFile{}, nil, nil
	case errors.Is(err, fs.ErrNotExist):
		f.Missing = true
		return f, nil, nil
	case err != nil:
		return SecretFile{}, nil, fmt.Errorf("read %s: %w; specify a readable file, or unset the setting", setting, err)
	}
	if mounted, _ := os.ReadFile(mount); managed && len(mounted) > 0 && !bytes.Equal(mounted, b) {
		return SecretFile{}, nil, fmt.Errorf("read %s: the file differs from the file mounted by %s.source; set only one of them", setting, filepath.Base(mount))
	}
	if info, err := f.Stat(); err != nil || !info.Mode().IsRegular() { // for example /dev/null
		return SecretFile{}, b, nil
	}
	return f, b, nil
}
