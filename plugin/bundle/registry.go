package bundle

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// repository distinguishes the references of temporary registries, which Docker remembers, from those that others can use.
const repository = "isthmus-setup"

// Docker's media types for plugins (moby, plugin/backend_linux.go).
const (
	manifestType = "application/vnd.docker.distribution.manifest.v2+json"
	configType   = "application/vnd.docker.plugin.v1+json"
	layerType    = "application/vnd.docker.image.rootfs.diff.tar.gzip"
)

// Registry is a read-only registry with one plugin. It listens on a loopback address, for which Docker uses no proxy.
type Registry struct {
	// Reference has a tag instead of a digest, which would make Docker Engine 20.10 panic (moby, plugin/fetch_linux.go).
	// The caller must therefore verify the installed files.
	Reference string

	server      http.Server
	certificate string // the file that makes Docker trust the registry, if it uses TLS
}

// IsTemporary reports whether a plugin's reference names a Registry, which no longer exists.
func IsTemporary(reference string) bool { return strings.Contains(reference, "/"+repository+":") }

// Serve starts a registry that contains b. The caller must close it. If certsDir is set, the registry uses TLS, and
// Docker finds its certificate in that directory for as long as it runs.
func (b Bundle) Serve(certsDir string) (*Registry, error) {
	layer, err := b.layer()
	if err != nil {
		return nil, err
	}

	mux := http.NewServeMux()
	rootfs := publish(mux, layerType, layer, "blobs/")

	config, err := json.Marshal(struct {
		Manifest
		Rootfs map[string]any `json:"rootfs"`
	}{b.Manifest, map[string]any{"type": "layers", "diff_ids": []string{rootfs.Digest}}})
	if err != nil {
		return nil, err
	}

	manifest, err := json.Marshal(map[string]any{
		"schemaVersion": 2, "mediaType": manifestType,
		"config": publish(mux, configType, config, "blobs/"), "layers": []descriptor{rootfs},
	})
	if err != nil {
		return nil, err
	}

	digest := publish(mux, manifestType, manifest, "manifests/").Digest
	tag := strings.TrimPrefix(digest, "sha256:")[:12]
	mux.Handle("GET /v2/"+repository+"/manifests/"+tag, serveContent(manifestType, digest, manifest))

	listener, err := listen()
	if err != nil {
		return nil, fmt.Errorf("start a temporary registry: %w", err)
	}

	r := &Registry{
		Reference: fmt.Sprintf("%s/%s:%s", listener.Addr(), repository, tag),
		server:    http.Server{Handler: mux, ReadHeaderTimeout: 10 * time.Second},
	}

	if certsDir != "" {
		r.certificate = filepath.Join(certsDir, listener.Addr().String(), repository+".crt")

		config, err := writeCertificate(r.certificate)
		if err != nil {
			return nil, errors.Join(fmt.Errorf("let Docker trust a temporary registry: %w. "+
				"If %s is read-only, add 127.0.0.0/8 to insecure-registries in daemon.json, and reload Docker", err, certsDir), listener.Close(), r.Close())
		}

		listener = tls.NewListener(listener, config)
	}

	go r.server.Serve(listener)

	return r, nil
}

// listen opens a privileged port. Docker remembers the address, and docker plugin upgrade uses it by default, so other
// users must not be able to offer a plugin there.
var listen = func() (l net.Listener, err error) {
	const first, last = 600, 1023

	for port := last; port >= first; port-- {
		if l, err = net.Listen("tcp4", fmt.Sprint("127.0.0.1:", port)); !errors.Is(err, syscall.EADDRINUSE) {
			break
		}
	}

	return l, err
}

// Close stops the registry, and removes its certificate.
func (r *Registry) Close() error {
	if r.certificate != "" {
		_ = os.Remove(r.certificate)
		_ = os.Remove(filepath.Dir(r.certificate)) // It remains if it contains the user's files.
	}

	return r.server.Close()
}

// descriptor identifies a part of a plugin.
type descriptor struct {
	MediaType string `json:"mediaType"`
	Digest    string `json:"digest"`
	Size      int    `json:"size"`
}

// publish serves content under its digest, for the methods GET and HEAD.
func publish(mux *http.ServeMux, mediaType string, content []byte, dir string) descriptor {
	digest := fmt.Sprintf("sha256:%x", sha256.Sum256(content))
	mux.Handle("GET /v2/"+repository+"/"+dir+digest, serveContent(mediaType, digest, content))

	return descriptor{mediaType, digest, len(content)}
}

func serveContent(mediaType, digest string, content []byte) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", mediaType)
		w.Header().Set("Docker-Content-Digest", digest)
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(content))
	}
}

// layer returns the compressed archive of the plugin's root file system.
func (b Bundle) layer() ([]byte, error) {
	var layer bytes.Buffer

	z, _ := gzip.NewWriterLevel(&layer, gzip.BestSpeed) // The level is valid.
	archive := tar.NewWriter(z)

	if err := archive.WriteHeader(&tar.Header{Name: "isthmus", Mode: 0o755, Size: int64(len(b.Executable))}); err != nil {
		return nil, err
	}

	_, err := archive.Write(b.Executable)
	err = errors.Join(err, archive.Close(), z.Close())

	return layer.Bytes(), err
}
