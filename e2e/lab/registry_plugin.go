package lab

import (
	"archive/tar"
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"strings"
)

// Docker's media types for a plugin with an uncompressed layer (moby, plugin/fetch_linux.go).
const (
	manifestType = "application/vnd.docker.distribution.manifest.v2+json"
	configType   = "application/vnd.docker.plugin.v1+json"
	layerType    = "application/vnd.docker.image.rootfs.diff.tar"
)

// registryStorage is the directory on the switch in which the registry keeps blobs and repositories.
const registryStorage = "/var/lib/registry/docker/registry/v2"

// StorePlugin is like [Lab.PushPlugin], but writes the plugin uncompressed into the registry's storage. This saves the
// seconds of CPU time in which an engine would compress it. Hosts install it like any other plugin.
func (l *Lab) StorePlugin(dir string) (string, error) {
	return l.StorePluginAs(dir, "isthmus:latest")
}

// StorePluginAs is like StorePlugin with a different name and tag.
func (l *Lab) StorePluginAs(dir, name string) (string, error) {
	repositoryName, tag, _ := strings.Cut(name, ":")
	r := repository{registry: l.sw, name: repositoryName}

	if err := r.storePlugin(dir, cmp.Or(tag, "latest")); err != nil {
		return "", fmt.Errorf("store plugin %s: %w", name, err)
	}

	return registryAddress + "/" + name, nil
}

// repository writes the files of one repository, in the layout of distribution's registry/storage/paths.go.
type repository struct {
	registry *node
	name     string
}

// descriptor refers to a blob in a manifest.
type descriptor struct {
	MediaType string `json:"mediaType"`
	Digest    string `json:"digest"`
	Size      int    `json:"size"`
}

func (r repository) storePlugin(dir, tag string) error {
	rootfs, err := archiveOf(filepath.Join(dir, "rootfs"))
	if err != nil {
		return err
	}

	layer, err := r.storeBlob("_layers", layerType, rootfs)
	if err != nil {
		return err
	}

	configJSON, err := pluginConfig(filepath.Join(dir, "config.json"), layer)
	if err != nil {
		return err
	}

	config, err := r.storeBlob("_layers", configType, configJSON)
	if err != nil {
		return err
	}

	manifestJSON, err := json.Marshal(map[string]any{
		"schemaVersion": 2, "mediaType": manifestType, "config": config, "layers": []descriptor{layer},
	})
	if err != nil {
		return err
	}

	manifest, err := r.storeBlob("_manifests/revisions", manifestType, manifestJSON)
	if err != nil {
		return err
	}

	return r.link(path.Join("_manifests/tags", tag, "current"), manifest)
}

// storeBlob writes a blob, and adds it to an index of the repository.
func (r repository) storeBlob(index, mediaType string, content []byte) (descriptor, error) {
	sum := sha256.Sum256(content)
	id := hex.EncodeToString(sum[:])
	blob := descriptor{MediaType: mediaType, Digest: "sha256:" + id, Size: len(content)}

	file := path.Join(registryStorage, "blobs/sha256", id[:2], id, "data")
	if err := r.registry.WriteFile(file, string(content), 0o644); err != nil {
		return descriptor{}, err
	}

	return blob, r.link(path.Join(index, "sha256", id), blob)
}

// link makes a directory of the repository refer to a blob.
func (r repository) link(dir string, blob descriptor) error {
	file := path.Join(registryStorage, "repositories", r.name, dir, "link")

	return r.registry.WriteFile(file, blob.Digest, 0o644)
}

// archiveOf returns the content of a directory as a tar archive.
func archiveOf(dir string) ([]byte, error) {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)

	if err := w.AddFS(os.DirFS(dir)); err != nil {
		return nil, fmt.Errorf("archive %s: %w", dir, err)
	}

	if err := w.Close(); err != nil {
		return nil, fmt.Errorf("archive %s: %w", dir, err)
	}

	return archive.Bytes(), nil
}

// pluginConfig reads a plugin's config.json and adds the reference to its layer, as docker plugin create does.
func pluginConfig(file string, layer descriptor) ([]byte, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}

	var config map[string]any
	if err := json.Unmarshal(text, &config); err != nil {
		return nil, fmt.Errorf("read %s: %w", file, err)
	}

	config["rootfs"] = map[string]any{"type": "layers", "diff_ids": []string{layer.Digest}}

	return json.Marshal(config)
}
