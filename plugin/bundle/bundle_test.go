package bundle

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"debug/elf"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
)

// program returns the headers of an executable with one segment.
func program(machine elf.Machine, segment elf.ProgType) []byte {
	header := elf.Header64{Machine: uint16(machine), Version: 1, Phoff: 64, Phentsize: 56, Phnum: 1}
	copy(header.Ident[:], "\x7fELF\x02\x01\x01")

	content, _ := binary.Append(nil, binary.LittleEndian, header)
	content, _ = binary.Append(content, binary.LittleEndian, elf.Prog64{Type: uint32(segment)})

	return content
}

func TestArchitecture(t *testing.T) {
	for want, executable := range map[string][]byte{
		"amd64":                  program(elf.EM_X86_64, elf.PT_LOAD),
		"arm64":                  program(elf.EM_AARCH64, elf.PT_LOAD),
		"armv7":                  program(elf.EM_ARM, elf.PT_LOAD),
		"CGO_ENABLED=0":          program(elf.EM_X86_64, elf.PT_INTERP),
		"not a complete":         program(elf.EM_X86_64, elf.PT_LOAD)[:70],
		"make build or make rel": nil,
	} {
		if got, err := Architecture(executable); !strings.Contains(fmt.Sprint(got, err), want) {
			t.Errorf("%q, %v; want %q", got, err, want)
		}
	}
}

// TestManifestIsComplete checks that Manifest has every field of config.json, so that no privilege or mount is lost.
func TestManifestIsComplete(t *testing.T) {
	f, err := os.Open("../config.json")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()

	decoder := json.NewDecoder(f)
	decoder.DisallowUnknownFields()

	if err := decoder.Decode(new(Manifest)); err != nil {
		t.Error(err)
	}
}

func TestReadFile(t *testing.T) {
	pack := func(names ...string) []byte {
		var packed bytes.Buffer

		z := gzip.NewWriter(&packed)
		archive := tar.NewWriter(z)

		for _, name := range names {
			archive.WriteHeader(&tar.Header{Name: name, Size: int64(len(name))})
			io.WriteString(archive, name)
		}

		archive.Close()
		z.Close()

		return packed.Bytes()
	}

	plugin := pack("isthmus-plugin/config.json", "isthmus-plugin/rootfs/isthmus")

	for name, c := range map[string]struct {
		content              []byte
		manifest, executable string
	}{
		"executable":     {[]byte("program"), "", "program"},
		"archive":        {pack("LICENSE", "isthmus"), "", "isthmus"},
		"plugin archive": {plugin, "isthmus-plugin/config.json", "isthmus-plugin/rootfs/isthmus"},
		"truncated":      {plugin[:len(plugin)-4], "", ""},
	} {
		file := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(file, c.content, 0o600); err != nil {
			t.Fatal(err)
		}

		manifest, executable, err := ReadFile(file)
		if string(manifest) != c.manifest || string(executable) != c.executable || (err != nil) != (c.executable == "") {
			t.Errorf("%s: %q, %q, %v", name, manifest, executable, err)
		}
	}
}

func TestReadEndlessFile(t *testing.T) {
	if _, _, err := ReadFile("/dev/zero"); err == nil || !strings.Contains(err.Error(), "too large") {
		t.Errorf("got %v, want an error about the size", err)
	}
}

// TestRegistry fetches a plugin as Docker does, and checks that the registry accepts nothing and ends when it is closed.
func TestRegistry(t *testing.T) {
	listenUnprivileged(t)

	b := Bundle{Manifest: Manifest{Entrypoint: []string{"/isthmus"}}, Executable: []byte("program")}

	r, err := b.Serve("")
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()

	if !IsTemporary(r.Reference) || IsTemporary("localhost:5000/isthmus:latest") {
		t.Errorf("IsTemporary does not distinguish %s", r.Reference)
	}

	address, tag, _ := strings.Cut(r.Reference, "/"+repository+":")
	base := "http://" + address + "/v2/" + repository

	get := func(path string) []byte {
		resp, err := http.Get(base + path)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()

		content, _ := io.ReadAll(resp.Body)
		if digest := fmt.Sprintf("sha256:%x", sha256.Sum256(content)); digest != resp.Header.Get("Docker-Content-Digest") {
			t.Fatalf("%s: %s, with the digest %s", path, resp.Status, digest)
		}

		return content
	}

	var manifest struct {
		Config descriptor
		Layers [1]descriptor
	}
	var got Bundle

	layer := filepath.Join(t.TempDir(), "layer")
	err = errors.Join(
		json.Unmarshal(get("/manifests/"+tag), &manifest),
		json.Unmarshal(get("/blobs/"+manifest.Config.Digest), &got.Manifest),
		os.WriteFile(layer, get("/blobs/"+manifest.Layers[0].Digest), 0o600),
	)
	_, got.Executable, _ = ReadFile(layer)

	if err != nil || !reflect.DeepEqual(got, b) {
		t.Errorf("the registry serves %+v: %v", got, err)
	}

	for _, method := range []string{http.MethodPut, http.MethodPost, http.MethodPatch, http.MethodDelete} {
		req, _ := http.NewRequest(method, base+"/manifests/"+tag, nil)
		if resp, err := http.DefaultClient.Do(req); err != nil || resp.Body.Close() != nil || resp.StatusCode != http.StatusMethodNotAllowed {
			t.Errorf("%s: %+v, %v", method, resp, err)
		}
	}

	r.Close()

	if _, err := http.Get(base + "/manifests/" + tag); err == nil {
		t.Error("the registry still answers")
	}
}

// TestRegistryWithTLS connects as Docker does to a secure registry, which trusts the certificates in the directory that is
// named after the registry's address.
func TestRegistryWithTLS(t *testing.T) {
	listenUnprivileged(t)

	certs := filepath.Join(t.TempDir(), "certs.d")

	r, err := Bundle{}.Serve(certs)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()

	address, tag, _ := strings.Cut(r.Reference, "/"+repository+":")

	roots := x509.NewCertPool()
	files, _ := filepath.Glob(filepath.Join(certs, address, "*.crt"))
	for _, file := range files {
		text, _ := os.ReadFile(file)
		roots.AppendCertsFromPEM(text)
	}

	client := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	defer client.CloseIdleConnections()

	resp, err := client.Head("https://" + address + "/v2/" + repository + "/manifests/" + tag)
	if err != nil || resp.Body.Close() != nil || resp.StatusCode != http.StatusOK {
		t.Errorf("got %+v, %v", resp, err)
	}

	r.Close()

	if left, err := os.ReadDir(certs); err != nil || len(left) > 0 {
		t.Errorf("the registry left %v behind: %v", left, err)
	}

	if _, err := (Bundle{}).Serve(os.DevNull); err == nil || !strings.Contains(err.Error(), "add 127.0.0.0/8 to insecure-registries") {
		t.Errorf("got %v, want a remedy for a directory that is not writable", err)
	}
}

// listenUnprivileged lets registries run without root.
func listenUnprivileged(t *testing.T) {
	privileged := listen
	listen = func() (net.Listener, error) { return net.Listen("tcp4", "127.0.0.1:0") }
	t.Cleanup(func() { listen = privileged })
}
