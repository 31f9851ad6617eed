package stored

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/plugin/disk"
)

const (
	// IdentityFile contains the private key of the host, as a PEM block of type IdentityType.
	IdentityFile = "identity"
	IdentityType = "ISTHMUS IDENTITY"

	// FormerMembersFile lists the members of the cluster that this host has left. Erase keeps it.
	// Without it, a host whose settings allow bootstrapping would create a second cluster on the same subnets.
	FormerMembersFile = "former"
	// JoinedFile contains the value of JOIN with which this host has found other hosts. Erase keeps it.
	JoinedFile = "joined"
	// OwnKeyFile contains the cluster key of a host that has no configured key. Erase keeps it, so that the host can
	// join its cluster again, as a host with a key file can.
	OwnKeyFile = "key.own"

	// discardedFile is the name of IdentityFile from Discard until the end of Erase.
	discardedFile = IdentityFile + ".gone"
)

// The names that isthmus creates in its state directory, including temporary files and copies.
var (
	ownFile = regexp.MustCompile(`^(identity|machine|former|joined|name|underlay|events|key|rotated|bgp-passwords|wireguard|state\.db|registry\.journal|trial)` +
		`(\.(new|next|renew|gone|own|format\d+|\d+))*$`)
	ownDirectory = regexp.MustCompile(`^raft(\.(next|part|gone|kept))?$`)
)

// list returns the names in dir that isthmus uses, and all other names. A directory that does not exist is empty.
func list(dir string) (own, foreign []string, err error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, nil, err
	}

	for _, e := range entries {
		switch name := e.Name(); {
		case ownDirectory.MatchString(name), ownFile.MatchString(name) && !e.IsDir():
			own = append(own, name)
		case name != "lost+found":
			foreign = append(foreign, name)
		}
	}

	return own, foreign, nil
}

// Verify returns an error unless dir is empty or is a state directory of isthmus. It also returns the names of the
// entries that isthmus did not create. Names such as key, raft and state.db prove nothing, because other programs also
// use them.
func Verify(dir string) (foreign []string, err error) {
	own, foreign, err := list(dir)
	if err != nil {
		return nil, err
	}

	hasIdentity := isIdentity(filepath.Join(dir, IdentityFile)) || isIdentity(filepath.Join(dir, discardedFile))
	hasStarted := slices.Contains(own, "underlay") && len(own) > 1 // The identity may be corrupt.
	hasState := slices.ContainsFunc(own, func(name string) bool { return !stateless.MatchString(name) })
	hasLeft := slices.Contains(own, FormerMembersFile)
	isUnused := !hasState && (hasLeft || len(foreign) == 0)

	if hasIdentity || hasStarted || isUnused {
		return foreign, nil
	}

	return nil, fmt.Errorf("%s is not a state directory of isthmus, because it contains no identity of a host. Check the path", dir)
}

// stateless matches the files of a plugin that has left its cluster or has never been ready.
var stateless = regexp.MustCompile(`^(former|joined|events|bgp-passwords|underlay|key\.own)\b`)

func isIdentity(path string) bool {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return false
	}

	text, _ := os.ReadFile(path)

	return bytes.HasPrefix(text, []byte("-----BEGIN "+IdentityType))
}

// InUse reports whether a process has the database in dir open.
func InUse(dir string) bool {
	f, err := os.Open(filepath.Join(dir, file))
	if err != nil {
		return false
	}
	defer f.Close()

	return errors.Is(unix.Flock(int(f.Fd()), unix.LOCK_SH|unix.LOCK_NB), unix.EWOULDBLOCK)
}

// Discard invalidates the state in one atomic step that needs no disk space. Without that step, an interrupted Erase
// could leave the leases of the old identity to a new one.
func Discard(dir string) error {
	err := os.Rename(filepath.Join(dir, IdentityFile), filepath.Join(dir, discardedFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	return disk.SyncDir(dir)
}

// IsDiscarded reports whether the state must be erased before the host can have a new identity.
func IsDiscarded(dir string) bool {
	return disk.Exists(filepath.Join(dir, discardedFile)) && !disk.Exists(filepath.Join(dir, IdentityFile))
}

// Erase deletes the state. It keeps the files of other programs, and the directory itself, which may be a mount point.
func Erase(dir string) error {
	if err := erase(dir); err != nil {
		return fmt.Errorf("delete state: %w", err)
	}

	return nil
}

func erase(dir string) error {
	if err := Discard(dir); err != nil {
		return err
	}

	own, _, err := list(dir)
	if err != nil || len(own) == 0 {
		return err
	}

	for _, name := range own {
		if name == FormerMembersFile || name == JoinedFile || name == OwnKeyFile || name == discardedFile {
			continue
		}
		if err := os.RemoveAll(filepath.Join(dir, name)); err != nil {
			return err
		}
	}

	if err := disk.SyncDir(dir); err != nil {
		return err
	}

	return os.RemoveAll(filepath.Join(dir, discardedFile))
}
