package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// certsDir contains one directory of certificates for each registry, named HOST or HOST:PORT.
var certsDir = "/etc/docker/certs.d"

// tlsConfig returns the TLS settings that Docker uses for a registry (moby, daemon/pkg/registry/registry.go). NAME.crt adds
// certificate authorities to those of the system. NAME.cert and NAME.key are a client certificate and its key.
//
// Unlike Docker, this program rarely runs as root. It skips the files that it may not read, because the registry may not need them.
func tlsConfig(registry string) (*tls.Config, error) {
	roots, err := x509.SystemCertPool()
	if err != nil {
		return nil, err
	}

	config := &tls.Config{RootCAs: roots}
	dir := filepath.Join(certsDir, registry)

	files, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return config, nil
	}
	if err != nil {
		return config, skipDenied(err)
	}

	for _, file := range files {
		path := filepath.Join(dir, file.Name())
		if err := skipDenied(addCertificate(config, path)); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
	}

	return config, nil
}

func addCertificate(config *tls.Config, path string) error {
	extension := filepath.Ext(path)
	name := strings.TrimSuffix(path, extension)

	switch extension {
	case ".crt":
		authorities, err := os.ReadFile(path)
		if err != nil {
			return err
		}

		config.RootCAs.AppendCertsFromPEM(authorities)
	case ".cert":
		client, err := tls.LoadX509KeyPair(path, name+".key")
		if err != nil {
			return fmt.Errorf("load the client certificate (the file of a CA must end in .crt): %w", err)
		}

		config.Certificates = append(config.Certificates, client)
	case ".key":
		if _, err := os.Stat(name + ".cert"); err != nil {
			return fmt.Errorf("find the client certificate of this key: %w", err)
		}
	}

	return nil
}

// skipDenied turns a lack of permission into a warning.
func skipDenied(err error) error {
	if !errors.Is(err, fs.ErrPermission) {
		return err
	}

	fmt.Fprintf(os.Stderr, "push: warning: %v; if the registry needs these certificates, push as a user who can read them\n", err)

	return nil
}
