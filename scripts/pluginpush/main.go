// Command pluginpush pushes a plugin archive to a registry, like docker plugin push but without a Docker Engine:
//
//	pluginpush REGISTRY/NAME ARCHIVE TAG...
//
// The prefix http:// selects a registry without TLS. Registries on loopback addresses never use TLS. The credentials
// come from the variables REGISTRY_USER and REGISTRY_PASSWORD, or else from docker login.
package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"strings"

	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"oras.land/oras-go/v2/registry/remote"
	"oras.land/oras-go/v2/registry/remote/auth"
	"oras.land/oras-go/v2/registry/remote/credentials"
	"oras.land/oras-go/v2/registry/remote/errcode"
	"oras.land/oras-go/v2/registry/remote/retry"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if len(os.Args) < 4 {
		fmt.Fprintln(os.Stderr, "push: pluginpush REGISTRY/NAME ARCHIVE TAG...")
		os.Exit(2)
	}
	if err := push(ctx, os.Args[1], os.Args[2], os.Args[3:]); err != nil {
		fmt.Fprintf(os.Stderr, "push: %v\n", err)
		os.Exit(1)
	}
}

func push(ctx context.Context, ref, archive string, tags []string) error {
	p, err := open(archive)
	if err != nil {
		return fmt.Errorf("read %s: %w", archive, err)
	}
	repo, err := repository(ref)
	if err != nil {
		return err
	}
	// Docker's registry and Docker Hub accept plugins only with a token for this scope.
	ctx = auth.AppendScopes(ctx, fmt.Sprintf("repository(plugin):%s:pull,push", repo.Reference.Repository))
	for _, b := range []blob{p.config, p.rootfs, p.manifest} {
		if err := b.push(ctx, repo); err != nil {
			return explain(err, repo.Reference.Registry)
		}
	}
	for _, tag := range tags {
		if err := repo.Tag(ctx, p.manifest.Descriptor, tag); err != nil {
			return explain(err, repo.Reference.Registry)
		}
		fmt.Printf("%s/%s:%s\n", repo.Reference.Registry, repo.Reference.Repository, tag)
	}
	return nil
}

// repository opens the repository that ref names.
func repository(ref string) (*remote.Repository, error) {
	name, plain := strings.CutPrefix(ref, "http://")
	repo, err := remote.NewRepository(name)
	if err != nil {
		return nil, fmt.Errorf("read REF %q: %w", ref, err)
	}
	host := (&url.URL{Host: repo.Reference.Registry}).Hostname()
	ip := net.ParseIP(host)
	isLoopback := ip != nil && ip.IsLoopback()
	repo.PlainHTTP = plain || host == "localhost" || isLoopback

	credential, err := credentialOf(repo.Reference.Registry)
	if err != nil {
		return nil, err
	}

	transport := http.DefaultTransport.(*http.Transport).Clone()
	if !repo.PlainHTTP {
		if transport.TLSClientConfig, err = tlsConfig(repo.Reference.Registry); err != nil {
			return nil, fmt.Errorf("read Docker's certificates: %w", err)
		}
	}

	client := *auth.DefaultClient
	client.Client = &http.Client{Transport: retry.NewTransport(transport)}
	client.Cache = auth.NewCache()
	client.Credential = credential
	repo.Client = &client
	return repo, nil
}

// credentialOf returns the credentials for a registry from the environment, or else those that docker login stored.
func credentialOf(registry string) (auth.CredentialFunc, error) {
	user, password := os.Getenv("REGISTRY_USER"), os.Getenv("REGISTRY_PASSWORD")
	if (user == "") != (password == "") {
		return nil, errors.New("set both REGISTRY_USER and REGISTRY_PASSWORD, or neither to use the credentials of docker login")
	}

	if user != "" {
		return auth.StaticCredential(registry, auth.Credential{Username: user, Password: password}), nil
	}

	logins, err := credentials.NewStoreFromDocker(credentials.StoreOptions{})
	if err != nil {
		return nil, fmt.Errorf("read the credentials of docker login: %w", err)
	}

	return credentials.Credential(logins), nil
}

// explain adds a remedy to an error from the registry.
func explain(err error, registry string) error {
	var answer *errcode.ErrorResponse
	switch {
	case errors.Is(err, auth.ErrBasicCredentialNotFound), errors.As(err, &answer) && answer.StatusCode == http.StatusUnauthorized:
		return fmt.Errorf("%s requires authentication; set REGISTRY_USER and REGISTRY_PASSWORD, or unset them and log in with: docker login %s (%w)", registry, registry, err)
	case answer != nil && answer.StatusCode == http.StatusForbidden:
		return fmt.Errorf("%s denied the push; log in as a user with write access, or choose another name (%w)", registry, err)
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return fmt.Errorf("%s has a certificate from an unknown CA; save the CA's certificate as %s/%s/ca.crt (%w)", registry, certsDir, registry, err)
	case errors.Is(err, http.ErrSchemeMismatch):
		return fmt.Errorf("%s does not support TLS; to push without TLS, begin REF with http:// (%w)", registry, err)
	}
	return fmt.Errorf("%s rejected the plugin: %w", registry, err)
}

// Docker's media types for plugins (moby, plugin/backend_linux.go). Docker's registry rejects an OCI manifest for them.
const (
	manifestType = "application/vnd.docker.distribution.manifest.v2+json"
	configType   = "application/vnd.docker.plugin.v1+json"
	layerType    = "application/vnd.docker.image.rootfs.diff.tar.gzip"
)

// plugin contains the blobs that represent a plugin in a registry.
type plugin struct{ config, rootfs, manifest blob }

// newPlugin builds a plugin from its config.json and the compressed archive of its root file system.
func newPlugin(config map[string]any, rootfs []byte) (plugin, error) {
	p := plugin{rootfs: newBlob(layerType, rootfs)}
	config["rootfs"] = map[string]any{"type": "layers", "diff_ids": []digest.Digest{p.rootfs.Digest}}
	b, err := json.Marshal(config)
	if err != nil {
		return p, err
	}
	p.config = newBlob(configType, b)
	b, err = json.Marshal(map[string]any{
		"schemaVersion": 2, "mediaType": manifestType, "config": p.config.Descriptor, "layers": []ocispec.Descriptor{p.rootfs.Descriptor},
	})
	p.manifest = newBlob(manifestType, b)
	return p, err
}

// open reads a plugin archive from scripts/release, which contains one directory with config.json and rootfs.
func open(file string) (plugin, error) {
	f, err := os.Open(file)
	if err != nil {
		return plugin{}, err
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		return plugin{}, err
	}
	var config map[string]any
	var rootfs bytes.Buffer
	files := 0
	packed := gzip.NewWriter(&rootfs)
	out := tar.NewWriter(packed)
	for in := tar.NewReader(z); ; {
		h, err := in.Next()
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return plugin{}, err
		}
		_, name, _ := strings.Cut(h.Name, "/")
		if name == "config.json" {
			if err := json.NewDecoder(in).Decode(&config); err != nil {
				return plugin{}, fmt.Errorf("read %s: %w", h.Name, err)
			}
		} else if inside, ok := strings.CutPrefix(name, "rootfs/"); ok {
			h.Name = "./" + inside
			if err := out.WriteHeader(h); err != nil {
				return plugin{}, err
			}
			if _, err := io.Copy(out, in); err != nil {
				return plugin{}, err
			}
			files++
		}
	}
	if err := errors.Join(out.Close(), packed.Close()); err != nil {
		return plugin{}, err
	}
	if config == nil || files < 2 { // the root directory counts as one file
		return plugin{}, errors.New("not a plugin archive: it must contain a directory with config.json and rootfs")
	}
	return newPlugin(config, rootfs.Bytes())
}

// blob is a part of a plugin, together with its registry descriptor.
type blob struct {
	ocispec.Descriptor
	content []byte
}

func newBlob(mediaType string, content []byte) blob {
	return blob{ocispec.Descriptor{MediaType: mediaType, Digest: digest.FromBytes(content), Size: int64(len(content))}, content}
}

// push uploads the blob unless the registry already has it.
func (b blob) push(ctx context.Context, repo *remote.Repository) error {
	if there, err := repo.Exists(ctx, b.Descriptor); there || err != nil {
		return err
	}
	return repo.Push(ctx, b.Descriptor, bytes.NewReader(b.content))
}
