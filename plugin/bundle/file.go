package bundle

import (
	"archive/tar"
	"bytes"
	"cmp"
	"compress/gzip"
	"debug/elf"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"runtime"
	"slices"
)

// maxFileSize limits the memory that a wrong file can use.
const maxFileSize = 256 << 20

// architectures contains the names that the files of a release use.
var architectures = map[elf.Machine]string{elf.EM_X86_64: "amd64", elf.EM_AARCH64: "arm64", elf.EM_ARM: "armv7"}

// OwnArchitecture returns the architecture of this program.
func OwnArchitecture() string {
	if runtime.GOARCH == "arm" {
		return "armv7"
	}

	return runtime.GOARCH
}

// Architecture returns the architecture of an executable. It fails if the executable cannot run as a plugin, whose file
// system has no shared libraries.
func Architecture(executable []byte) (string, error) {
	f, err := elf.NewFile(bytes.NewReader(executable))
	if err != nil {
		return "", errors.New("the file is not a complete Linux executable; use a file from make build or make release")
	}

	if slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP }) {
		return "", errors.New("the executable is dynamically linked, so it cannot run as a plugin; build it with make build, or with CGO_ENABLED=0")
	}

	return cmp.Or(architectures[f.Machine], f.Machine.String()), nil
}

// ReadFile reads an executable, or an archive of a release. Only the archive of the plugin also contains a manifest.
func ReadFile(name string) (manifest, executable []byte, err error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, nil, err
	}
	defer f.Close()

	content, err := io.ReadAll(io.LimitReader(f, maxFileSize))
	if err != nil {
		return nil, nil, err
	}
	if len(content) == maxFileSize {
		return nil, nil, fmt.Errorf("%s is too large to be a file of isthmus; check the path", name)
	}

	z, err := gzip.NewReader(bytes.NewReader(content))
	if err != nil {
		return nil, content, nil
	}

	files, err := unpack(io.LimitReader(z, maxFileSize))
	if err != nil {
		return nil, nil, fmt.Errorf("unpack %s: %w; copy the file again", name, err)
	}

	return files["config.json"], files["isthmus"], nil
}

// unpack returns the files of a tar archive by their base names.
func unpack(stream io.Reader) (map[string][]byte, error) {
	files := map[string][]byte{}
	archive := tar.NewReader(stream)

	for {
		header, err := archive.Next()
		if errors.Is(err, io.EOF) {
			_, err = io.Copy(io.Discard, stream) // gzip verifies its checksum at the end.
			return files, err
		}
		if err != nil {
			return nil, err
		}

		if files[path.Base(header.Name)], err = io.ReadAll(archive); err != nil {
			return nil, err
		}
	}
}
