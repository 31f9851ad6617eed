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
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// identity returns the private key that identifies this host, and generates one for a new host. It never replaces an
// unreadable key, because the host would lose its leases.
func identity(dir string) (ed25519.PrivateKey, error) {
	path := filepath.Join(dir, stored.IdentityFile)
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return newIdentity(path)
	}
	if err != nil {
		return nil, fmt.Errorf("read identity: %w", err)
	}
	block, _ := pem.Decode(b)
	if block == nil || block.Type != stored.IdentityType || len(block.Bytes) != ed25519.SeedSize {
		return nil, fmt.Errorf("read identity %s: the file is corrupt; restore it from a backup, or give this host a new identity with: isthmus reset", path)
	}
	return ed25519.NewKeyFromSeed(block.Bytes), nil
}

func newIdentity(path string) (ed25519.PrivateKey, error) {
	_, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, fmt.Errorf("create identity: %w", err)
	}
	text := pem.EncodeToMemory(&pem.Block{Type: stored.IdentityType, Bytes: key.Seed()})
	if err := disk.WriteFile(path, text); err != nil {
		return nil, fmt.Errorf("create identity: %w", err)
	}
	return key, nil
}

// adoptedFile exists in the state directory if a different machine has taken over the identity of this host.
const adoptedFile = "machine"

// adoption records a takeover. Known is the machine that the cluster associates with this host, and Here is the machine
// that has taken its place.
type adoption struct{ Known, Here cluster.Machine }

// effectiveMachine returns the machine identity that this host reports to the cluster. The adopting machine reports the
// identity of the original machine. If the state is copied to a third machine, that machine reports its own identity.
func effectiveMachine(state string, local cluster.Machine) cluster.Machine {
	var a adoption
	b, err := os.ReadFile(filepath.Join(state, adoptedFile))
	if err != nil || json.Unmarshal(b, &a) != nil {
		return local
	}
	if local.ID != "" || local.UUID != "" {
		a.Here.MAC = local.MAC // the network card may have been replaced since
	}
	if a.Here != local {
		return local
	}
	return a.Known
}

func storeAdoption(state string, a adoption) error {
	b, err := json.Marshal(a)
	if err != nil {
		return err
	}
	return disk.WriteFile(filepath.Join(state, adoptedFile), b)
}

// adopt lets this machine take over as the host whose state it has, for example after a mainboard replacement or a move
// to another hypervisor.
func (s *server) adopt(ctx context.Context, _ struct{}) (report.AdoptResult, error) {
	n, err := s.gate.Wait(ctx)
	if err != nil {
		return report.AdoptResult{}, err
	}

	done := report.AdoptResult{Name: n.cfg.Name}
	here := readMachine(n.underlay.Current().MAC)
	if effectiveMachine(n.cfg.State, here) != here { // An earlier command has completed the adoption.
		return done, nil
	}

	n.log.Info("checking that the original machine is off")

	known, err := n.ledger.Adopt(ctx)
	if err != nil {
		return report.AdoptResult{}, fmt.Errorf("adopt: %w", err)
	}
	if err := storeAdoption(n.cfg.State, adoption{Known: known, Here: here}); err != nil {
		return report.AdoptResult{}, fmt.Errorf("adopt: %w", err)
	}

	n.log.Warn("this machine took over the identity of the host whose state it has")
	n.stop(errAdopted)

	return done, s.awaitNext(ctx, n)
}

// bootIdentity returns a string that identifies the current boot of this host. If the host is itself a container,
// restarting it keeps the kernel's boot ID but creates a new network namespace, so the string includes the namespace.
// Linux 5.14 and later identify a namespace uniquely (SO_NETNS_COOKIE); older kernels only provide an inode number,
// which may be reused.
func bootIdentity() string {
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

// readMachine reads the identifiers that distinguish this machine from a clone. Identifiers that cannot be read are
// left empty.
func readMachine(underlayMAC string) cluster.Machine {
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

// rememberMembers stores the addresses of the other hosts. It must be called while this host is still in the cluster
// state. Of any two hosts that leave at the same time, the first then knows the second, so they do not bootstrap
// separate clusters afterwards.
func (n *instance) rememberMembers() {
	b, err := json.Marshal(n.ledger.Members())
	if err == nil {
		err = disk.WriteFile(filepath.Join(n.cfg.State, stored.FormerMembersFile), b)
	}
	if err != nil {
		n.log.WithError(err).Warn("cannot store the list of former members; this host may bootstrap a second cluster at its next start")
	}
}

// formerMembers returns the addresses in stored.FormerMembersFile, or nil if this host has not left a cluster.
func formerMembers(state string) (out []netip.AddrPort) {
	if b, err := os.ReadFile(filepath.Join(state, stored.FormerMembersFile)); err != nil || json.Unmarshal(b, &out) != nil {
		return nil
	}
	return out
}

// storedKeyFile is the copy, in the state directory, of the cluster key that this host last ran with.
const storedKeyFile = config.KeyCopy

// loadKey returns the configured key and stores a copy of it. If no key is configured, it returns the stored copy and
// reports that it did so.
//
// The copy exists because `docker plugin upgrade` resets the sources of mounts, and a host without its key cannot reach
// the cluster. It adds little risk, because the host identity in the same directory is equally secret. The copy is the
// key that the host would still have without the upgrade, and any configured key takes precedence over it. An unset key
// does not delete the copy, because that is indistinguishable from an upgrade. Only CLUSTER_KEY=none, a reset, or
// leaving the cluster deletes it. A host that is configured with a key file, but has neither that file nor the copy,
// does not run.
//
// Releases before 0.3.0 treated characters such as quotes as part of the key. A host that has run with such a key keeps
// it, because all other hosts in its cluster use the same key.
func loadKey(cfg config.Config) (key config.Secret, kept bool, err error) {
	path, given, none := filepath.Join(cfg.State, storedKeyFile), cfg.Secret, cfg.NoSecret
	last, err := os.ReadFile(path)
	unknown := errors.Is(err, fs.ErrNotExist) && disk.Exists(filepath.Join(cfg.State, stored.IdentityFile)) // release 0.1.0 stored no copy
	if len(cfg.LegacySecret) > 0 && (unknown || string(last) == string(cfg.LegacySecret)) {
		given = cfg.LegacySecret
	}
	switch {
	case err != nil && !errors.Is(err, fs.ErrNotExist):
	case none && last != nil:
		err = os.Remove(path)
	case len(given) > 0 && string(given) != string(last):
		err = disk.WriteFile(path, given)
	case len(given) == 0 && !none && len(last) > 0:
		return last, true, nil
	case len(given) == 0 && cfg.KeyFile.Missing:
		return nil, false, &settingsError{problem.New(problem.KeyGone, problem.Facts{Subject: cfg.KeyFile.Name, Words: problem.Words{"then": problem.Shell("")}})}
	default:
		err = nil
	}
	if err != nil {
		return nil, false, fmt.Errorf("store a copy of the cluster key: %w", err)
	}
	return given, false, nil
}

// withSecrets returns the configuration for the next instance. It rereads secret files that were missing at startup,
// because they may exist now.
func (s *server) withSecrets() (config.Config, error) {
	cfg := s.cfg
	if cfg.KeyFile.Missing || cfg.PasswordFile.Missing {
		now, err := cfg.Recheck()
		if err != nil {
			return cfg, &settingsError{settingsProblem(err)}
		}
		cfg.Secret, cfg.LegacySecret, cfg.Passwords, cfg.BGP = now.Secret, now.LegacySecret, now.Passwords, now.BGP
	}
	if cfg.PasswordFile.Missing && len(cfg.Passwords) == 0 && len(cfg.BGP.Peers) > 0 { // also while the file is still being written
		return cfg, &settingsError{problem.New(problem.PasswordGone, problem.Facts{Subject: cfg.PasswordFile.Name, Words: problem.Words{"then": problem.Shell("")}})}
	}
	if err := storePasswords(cfg); err != nil { // for example, the disk is full
		s.log.WithError(err).Warn("cannot store a copy of the BGP passwords; the password file must exist at the next start")
	}
	return cfg, nil
}

// storePasswords keeps a copy of the BGP passwords in the state directory, and deletes the copy when no passwords are
// configured.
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

// resolveMountSource determines which host file is mounted into a managed plugin as f. If that file is in /etc, the
// result refers to it through /host/etc, so that the plugin notices when the file is deleted.
func resolveMountSource(f config.SecretFile) config.SecretFile {
	if !f.Mounted {
		return f
	}
	source, err := hostPathOf(f.Path)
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

// managedState returns the path of the managed plugin's state directory on the host.
var managedState = sync.OnceValues(func() (string, error) { return hostPathOf("/var/lib/isthmus") })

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
	if dir, err := managedState(); err == nil {
		state = dir
	}
	remedy := problem.RestoreCommand(f.Name, filepath.Join(state, copyName))
	if f.Mounted {
		return []problem.Problem{problem.New(problem.MountAtRisk, problem.Facts{Subject: f.Name, Words: problem.Words{"mend": remedy}})}
	}
	return []problem.Problem{problem.New(problem.FileGone, problem.Facts{Subject: f.Name, Words: problem.Words{"mend": remedy}})}
}
