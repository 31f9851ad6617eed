package membership

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// Identity returns the private key that identifies this host, and generates one for a new host. It never replaces an
// unreadable key, because the host would lose its leases.
func Identity(dir string) (ed25519.PrivateKey, error) {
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

// EffectiveMachine returns the machine identity that this host reports to the cluster. The adopting machine reports the
// identity of the original machine. If the state is copied to a third machine, that machine reports its own identity.
func EffectiveMachine(state string, local cluster.Machine) cluster.Machine {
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

// Adopter lets this machine take over as the host whose state it has, for example after a mainboard replacement or a move
// to another hypervisor.
type Adopter struct {
	State string // state directory
	Here  cluster.Machine
	// Verify returns the machine that the cluster knows, or an error unless that machine is off.
	Verify func(context.Context) (cluster.Machine, error)
	Log    logrus.FieldLogger
}

// Adopt reports false if an earlier command has completed the adoption. Otherwise, the components must restart.
func (a Adopter) Adopt(ctx context.Context) (changed bool, err error) {
	if EffectiveMachine(a.State, a.Here) != a.Here {
		return false, nil
	}

	a.Log.Info("checking that the original machine is off")

	known, err := a.Verify(ctx)
	if err != nil {
		return false, err
	}
	if err := disk.WriteJSON(filepath.Join(a.State, adoptedFile), adoption{Known: known, Here: a.Here}); err != nil {
		return false, err
	}

	a.Log.Warn("this machine took over the identity of the host whose state it has")

	return true, nil
}
