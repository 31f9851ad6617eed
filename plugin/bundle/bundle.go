// Package bundle represents a managed plugin as a value, and serves it to Docker from a temporary registry. Docker can
// create a plugin from files, but it upgrades a plugin, and thereby keeps the plugin's state, only from a registry.
package bundle

import (
	"encoding/json"
	"fmt"
	"slices"
)

// Bundle is everything that Docker installs for the managed plugin.
type Bundle struct {
	Manifest   Manifest
	Executable []byte
}

// Manifest is the plugin's config.json, with the fields that any release uses.
type Manifest struct {
	Description, Documentation string
	Entrypoint                 []string
	WorkDir, PropagatedMount   string

	Interface struct {
		Types  []string
		Socket string
	}
	Network struct{ Type string }
	Linux   struct{ Capabilities []string }
	Env     []Variable
	Mounts  []Mount
}

// Variable is an environment variable of the plugin, with its default value.
type Variable struct {
	Name, Description, Value string
	Settable                 []string
}

// Mount is a file or directory of the host that Docker mounts into the plugin.
type Mount struct {
	Name, Description, Source, Destination, Type string
	Settable, Options                            []string
}

// Setting returns the name under which docker plugin set changes the source.
func (m Mount) Setting() string { return m.Name + ".source" }

// Settings maps the names that docker plugin set accepts to their values.
type Settings map[string]string

// New parses a manifest, and checks that the executable can run as a plugin.
func New(manifest, executable []byte) (Bundle, error) {
	b := Bundle{Executable: executable}
	if err := json.Unmarshal(manifest, &b.Manifest); err != nil {
		return b, fmt.Errorf("read config.json: %w", err)
	}

	_, err := Architecture(executable)

	return b, err
}

// Defaults returns all settings of the plugin with their default values.
func (m Manifest) Defaults() Settings {
	defaults := Settings{}

	for _, v := range m.Env {
		defaults[v.Name] = v.Value
	}
	for _, mount := range m.Mounts {
		if len(mount.Settable) > 0 {
			defaults[mount.Setting()] = mount.Source
		}
	}

	return defaults
}

// WithSources returns a manifest whose mounts have the sources in settings. An upgrade resets all sources to those of the
// manifest, so only this keeps them through an interrupted upgrade. Variables stay out of the manifest, because all
// local users can read the registry, and CLUSTER_KEY is secret.
func (m Manifest) WithSources(settings Settings) Manifest {
	m.Mounts = slices.Clone(m.Mounts)

	for i, mount := range m.Mounts {
		if source, ok := settings[mount.Setting()]; ok {
			m.Mounts[i].Source = source
		}
	}

	return m
}
