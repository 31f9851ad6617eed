package plugin

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

const (
	identityFile = "identity" // in the directory of the state
	identityType = "ISTHMUS IDENTITY"
)

// identity returns this host's key, and makes one for a new host. It never replaces a key that cannot be read, since the
// host would lose its leases with it.
func identity(dir string) (ed25519.PrivateKey, error) {
	path := filepath.Join(dir, identityFile)
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return newIdentity(path)
	}
	if err != nil {
		return nil, fmt.Errorf("read identity: %w", err)
	}
	block, _ := pem.Decode(b)
	if block == nil || block.Type != identityType || len(block.Bytes) != ed25519.SeedSize {
		return nil, fmt.Errorf("read identity %s: the file is corrupt; restore it from a backup, or give this host a new identity with: isthmus reset", path)
	}
	return ed25519.NewKeyFromSeed(block.Bytes), nil
}

func newIdentity(path string) (ed25519.PrivateKey, error) {
	_, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, fmt.Errorf("create identity: %w", err)
	}
	text := pem.EncodeToMemory(&pem.Block{Type: identityType, Bytes: key.Seed()})
	if err := disk.WriteFile(path, text); err != nil {
		return nil, fmt.Errorf("create identity: %w", err)
	}
	return key, nil
}

// adoptedFile, in the directory of the state, is there if another machine goes on as this host.
const adoptedFile = "machine"

// adopted has two machines: the one that the cluster knows as this host, and the one that goes on as that.
type adopted struct{ Known, Here cluster.Machine }

// machineOf returns what this host says of its machine to the cluster. A copy of the state on a third one says what that is.
func machineOf(state string, here cluster.Machine) cluster.Machine {
	var a adopted
	b, err := os.ReadFile(filepath.Join(state, adoptedFile))
	if err != nil || json.Unmarshal(b, &a) != nil {
		return here
	}
	if here.ID != "" || here.UUID != "" {
		a.Here.MAC = here.MAC // of a network card that may have changed since
	}
	if a.Here != here {
		return here
	}
	return a.Known
}

func storeAdopted(state string, a adopted) error {
	b, err := json.Marshal(a)
	if err != nil {
		return err
	}
	return disk.WriteFile(filepath.Join(state, adoptedFile), b)
}

// adopt has this machine go on as the host whose state it has: with a new mainboard, or on another hypervisor.
func (n *instance) adopt(ctx context.Context, _ struct{}) (report.Adopted, error) {
	known, err := n.ledger.Adopt(ctx)
	if err == nil {
		err = storeAdopted(n.cfg.State, adopted{Known: known, Here: machine(n.underlay.Current().MAC)})
	}
	if err != nil {
		return report.Adopted{}, fmt.Errorf("adopt: %w", err)
	}
	n.log.Warn("this machine took over the identity of the host whose state it has")
	n.stop(errAdopted)
	return report.Adopted{Name: n.cfg.Name}, nil
}

// boot names the time since this machine began. In a container that is a host itself, the kernel's boot id stays, and the network
// namespace is another one; Linux tells these apart since 5.14 (SO_NETNS_COOKIE), and earlier by an inode that may come again.
func boot() string {
	id, err := bootID()
	if err != nil {
		return ""
	}
	var space uint64
	if fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0); err == nil {
		space, _ = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
		_ = unix.Close(fd)
	}
	var inode unix.Stat_t
	if err := unix.Stat("/proc/self/ns/net", &inode); err != nil {
		return ""
	}
	return fmt.Sprintf("%s %d %d", bytes.TrimSpace(id), inode.Ino, space)
}

func bootID() ([]byte, error) { return os.ReadFile("/proc/sys/kernel/random/boot_id") }

// machine reads what differs between this machine and a clone of it. What cannot be read stays empty.
func machine(underlayMAC string) cluster.Machine {
	read := func(path string) string {
		b, _ := os.ReadFile(path)
		return strings.TrimSpace(string(b))
	}
	return cluster.Machine{
		ID:   read(disk.HostPath("/etc/machine-id")),
		UUID: read("/sys/class/dmi/id/product_uuid"),
		MAC:  underlayMAC,
	}
}

// formerFile has the members of the cluster that this host left. It is all that is kept when the state is deleted: by
// its settings this host may found a cluster, and would found a second one on the same subnets.
const formerFile = "former"

func (n *instance) rememberMembers() {
	b, err := json.Marshal(n.ledger.Members())
	if err == nil {
		err = disk.WriteFile(filepath.Join(n.cfg.State, formerFile), b)
	}
	if err != nil {
		n.log.WithError(err).Warn("cannot store the list of former members; this host may bootstrap a second cluster at its next start")
	}
}

// formerMembers is empty for a host that left no cluster.
func formerMembers(state string) (out []netip.AddrPort) {
	if b, err := os.ReadFile(filepath.Join(state, formerFile)); err != nil || json.Unmarshal(b, &out) != nil {
		return nil
	}
	return out
}

// keptKey, in the directory of the state, is the cluster's key as this host ran with it last.
const keptKey = config.KeyCopy

// keepKey returns the key to run with: the one that was given, else the one that was kept, and whether it is that.
//
// `docker plugin upgrade` forgets the sources of mounts, and a host without its key is alone. A copy risks little, since
// the identity of the host beside it is as secret. It is the key that the host would still have without the upgrade, and
// any other one wins. That none was given does not withdraw it, since it looks the same after an upgrade: only
// CLUSTER_KEY=none, a reset and leaving the cluster do. A host that is to have a key, and has neither its file nor the copy,
// does not run.
//
// What the first releases took for a part of the key, such as quotes, stays one on hosts that ran with it: all others of
// their cluster have it, too.
func keepKey(cfg config.Config) (key config.Secret, kept bool, err error) {
	path, given, none := filepath.Join(cfg.State, keptKey), cfg.Secret, cfg.NoSecret
	last, err := os.ReadFile(path)
	unknown := errors.Is(err, fs.ErrNotExist) && disk.Exists(filepath.Join(cfg.State, identityFile)) // the first release kept none
	if len(cfg.SecretBefore) > 0 && (unknown || string(last) == string(cfg.SecretBefore)) {
		given = cfg.SecretBefore
	}
	switch {
	case err != nil && !errors.Is(err, fs.ErrNotExist):
	case none && last != nil:
		err = os.Remove(path)
	case len(given) > 0 && string(given) != string(last):
		err = disk.WriteFile(path, given)
	case len(given) == 0 && !none && len(last) > 0:
		return last, true, nil
	case len(given) == 0 && cfg.KeyFile.Gone:
		return nil, false, &refusedSettings{problem.New(problem.KeyGone, problem.Facts{Subject: cfg.KeyFile.Name, Words: problem.Words{"then": problem.Shell("")}})}
	default:
		err = nil
	}
	if err != nil {
		return nil, false, fmt.Errorf("store a copy of the cluster key: %w", err)
	}
	return given, false, nil
}

// withSecrets returns the settings for the next instance. Files that were gone at the start may be back.
func (s *server) withSecrets() (config.Config, error) {
	cfg := s.cfg
	if cfg.KeyFile.Gone || cfg.PasswordFile.Gone {
		now, err := cfg.Again()
		if err != nil {
			return cfg, &refusedSettings{settingsRefused(err)}
		}
		cfg.Secret, cfg.SecretBefore, cfg.Passwords, cfg.BGP = now.Secret, now.SecretBefore, now.Passwords, now.BGP
	}
	if cfg.PasswordFile.Gone && len(cfg.Passwords) == 0 && len(cfg.BGP.Peers) > 0 { // also while somebody writes the file
		return cfg, &refusedSettings{problem.New(problem.PasswordGone, problem.Facts{Subject: cfg.PasswordFile.Name, Words: problem.Words{"then": problem.Shell("")}})}
	}
	if err := storePasswords(cfg); err != nil { // as on a full disk
		s.log.WithError(err).Warn("cannot store a copy of the BGP passwords; the password file must exist at the next start")
	}
	return cfg, nil
}

// storePasswords keeps a copy of those of routers, as long as some are given.
func storePasswords(cfg config.Config) error {
	path := filepath.Join(cfg.State, config.PasswordCopy)
	last, _ := os.ReadFile(path)
	switch {
	case slices.Equal(last, cfg.Passwords):
		return nil
	case len(cfg.Passwords) == 0:
		return os.Remove(path)
	}
	return disk.WriteFile(path, cfg.Passwords)
}

// sourceOf finds out which file of the host a managed plugin has as a mount. If that is in /etc, it sees when the file is gone.
func sourceOf(f config.SecretFile) config.SecretFile {
	if !f.Mounted {
		return f
	}
	source, err := onHost(f.Path)
	if err != nil {
		return f
	}
	f.Name = source
	mounted, _ := os.Stat(f.Path)
	if seen, err := os.Stat("/host" + source); err == nil && os.SameFile(seen, mounted) {
		f.Path = "/host" + source
	}
	return f
}

// managedState is where the host has the state of a managed plugin.
var managedState = sync.OnceValues(func() (string, error) { return onHost("/var/lib/isthmus") })

// fileProblems looks at a file with a secret, of which the state has a copy.
func fileProblems(f config.SecretFile, state, kept string) []problem.Problem {
	if f.Name == "" || f.Outside != "" { // The warnings about settings cover a file outside /etc.
		return nil
	}
	info, err := f.Stat()
	if err == nil && kept == config.KeyCopy && info.Mode().Perm()&0o077 != 0 {
		return []problem.Problem{problem.New(problem.KeyReadable, problem.Facts{Subject: f.Name, Seen: fmt.Sprintf("%04o", info.Mode().Perm())})}
	}
	if !errors.Is(err, fs.ErrNotExist) || !disk.Exists(filepath.Join(state, kept)) { // without a copy, nothing of it is in use
		return nil
	}
	if dir, err := managedState(); err == nil {
		state = dir
	}
	mend := problem.PutBack(f.Name, filepath.Join(state, kept))
	if f.Mounted {
		return []problem.Problem{problem.New(problem.MountAtRisk, problem.Facts{Subject: f.Name, Words: problem.Words{"mend": mend}})}
	}
	return []problem.Problem{problem.New(problem.FileGone, problem.Facts{Subject: f.Name, Words: problem.Words{"mend": mend}})}
}

// wipe deletes the state, which makes this a new host. The directory stays, since it may be a mount.
func wipe(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("delete state: %w", err)
	}
	var errs []error
	for _, e := range entries {
		if e.Name() != formerFile {
			errs = append(errs, os.RemoveAll(filepath.Join(dir, e.Name())))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("delete state: %w", err)
	}
	return nil
}
