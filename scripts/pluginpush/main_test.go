package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/opencontainers/go-digest"
)

// TestPush checks that the registry receives the same content as from docker plugin push, that blobs are uploaded only
// once, and that the token has the plugin scope.
func TestPush(t *testing.T) {
	r := newRegistry(t)
	login(t, r.host, "user:right")
	archive := archived(t, map[string]string{"config.json": `{"entrypoint":["/isthmus"]}`, "rootfs/": "", "rootfs/isthmus": "ELF"})
	for range 2 {
		if err := push(t.Context(), r.host+"/team/isthmus", archive, []string{"1.2.0", "latest"}); err != nil {
			t.Fatal(err)
		}
	}
	if got, want := slices.Sorted(maps.Keys(r.tags)), []string{"1.2.0", "latest"}; !slices.Equal(got, want) {
		t.Errorf("tags %v, want %v", got, want)
	}
	if r.uploads != 2 {
		t.Errorf("%d uploads, want one each for the configuration and the files", r.uploads)
	}
	var manifest struct {
		MediaType string
		Config    struct {
			MediaType string
			Digest    digest.Digest
		}
		Layers []struct{ Digest digest.Digest }
	}
	if err := json.Unmarshal(r.tags["latest"], &manifest); err != nil {
		t.Fatal(err)
	}
	if manifest.MediaType != manifestType || manifest.Config.MediaType != configType || len(manifest.Layers) != 1 {
		t.Fatalf("no manifest of a plugin: %s", r.tags["latest"])
	}
	layer := manifest.Layers[0].Digest
	want := fmt.Sprintf(`{"entrypoint":["/isthmus"],"rootfs":{"diff_ids":[%q],"type":"layers"}}`, layer)
	if got := string(r.blobs[manifest.Config.Digest]); got != want {
		t.Errorf("configuration %s, want %s", got, want)
	}
	if d := cmp.Diff(map[string]string{"./": "", "./isthmus": "ELF"}, unpacked(t, r.blobs[layer])); d != "" {
		t.Errorf("files of the plugin (-want +got):\n%s", d)
	}
}

func TestRefusals(t *testing.T) {
	r := newRegistry(t)
	whole := archived(t, map[string]string{"config.json": "{}", "rootfs/": "", "rootfs/isthmus": "ELF"})
	for _, c := range []struct{ name, login, ref, archive, want string }{
		{"not logged in", "", r.host + "/isthmus", whole, "log in with: docker login " + r.host},
		{"wrong password", "user:wrong", r.host + "/isthmus", whole, "log in with: docker login " + r.host},
		{"no write access", "user:right", r.host + "/closed/isthmus", whole, "choose another name"},
		{"no name", "", r.host, whole, "read REF"},
		{"no files", "", r.host + "/isthmus", archived(t, map[string]string{"config.json": "{}", "rootfs/": ""}), "not a plugin archive"},
		{"no configuration", "", r.host + "/isthmus", archived(t, map[string]string{"rootfs/": "", "rootfs/isthmus": "ELF"}), "not a plugin archive"},
		{"bad configuration", "", r.host + "/isthmus", archived(t, map[string]string{"config.json": "{", "rootfs/": ""}), "config.json"},
		{"no archive", "", r.host + "/isthmus", filepath.Join(t.TempDir(), "none"), "no such file"},
	} {
		t.Run(c.name, func(t *testing.T) {
			login(t, r.host, c.login)
			if err := push(t.Context(), c.ref, c.archive, []string{"1"}); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("%v; want %q in it", err, c.want)
			}
		})
	}
	if len(r.tags) > 0 {
		t.Errorf("the registry has %v", r.tags)
	}
	if err := explain(fmt.Errorf("push: %w", http.ErrSchemeMismatch), r.host); !strings.Contains(err.Error(), "begin REF with http://") {
		t.Errorf("no TLS: %v", err)
	}
}

// TestCredentialsFromEnvironment checks that the variables of the release workflow take precedence over docker login.
func TestCredentialsFromEnvironment(t *testing.T) {
	r := newRegistry(t)
	login(t, r.host, "user:outdated")
	archive := archived(t, map[string]string{"config.json": "{}", "rootfs/": "", "rootfs/isthmus": "ELF"})

	for password, want := range map[string]string{"right": "<nil>", "wrong": "requires authentication", "": "set both"} {
		t.Setenv("REGISTRY_USER", "user")
		t.Setenv("REGISTRY_PASSWORD", password)

		if err := push(t.Context(), r.host+"/isthmus", archive, []string{"1"}); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("password %q: got %v, want %s", password, err, want)
		}
	}
}

// login stores USER:PASSWORD as docker login does.
func login(t *testing.T, host, user string) {
	t.Helper()
	dir := t.TempDir()
	t.Setenv("DOCKER_CONFIG", dir)
	t.Setenv("REGISTRY_USER", "")
	t.Setenv("REGISTRY_PASSWORD", "")
	auths := map[string]any{}
	if user != "" {
		auths[host] = map[string]any{"auth": []byte(user)} // in base64
	}
	b, err := json.Marshal(map[string]any{"auths": auths})
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "config.json"), b, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// archived returns the path of a plugin archive with the given files. Names that end in / are directories.
func archived(t *testing.T, files map[string]string) string {
	t.Helper()
	var b bytes.Buffer
	z := gzip.NewWriter(&b)
	w := tar.NewWriter(z)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		h := &tar.Header{Name: "isthmus-plugin/" + name, Mode: 0o755, Size: int64(len(files[name]))}
		if err := w.WriteHeader(h); err != nil {
			t.Fatal(err)
		}
		if _, err := io.WriteString(w, files[name]); err != nil {
			t.Fatal(err)
		}
	}
	w.Close()
	z.Close()
	file := filepath.Join(t.TempDir(), "plugin.tar.gz")
	if err := os.WriteFile(file, b.Bytes(), 0o644); err != nil {
		t.Fatal(err)
	}
	return file
}

func unpacked(t *testing.T, packed []byte) map[string]string {
	t.Helper()
	z, err := gzip.NewReader(bytes.NewReader(packed))
	if err != nil {
		t.Fatal(err)
	}
	files := map[string]string{}
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if err == io.EOF {
			return files
		} else if err != nil {
			t.Fatal(err)
		}
		b, err := io.ReadAll(r)
		if err != nil {
			t.Fatal(err)
		}
		files[h.Name] = string(b)
	}
}

// registry is a fake registry that, like Docker Hub, accepts a plugin only with a token for the plugin scope.
type registry struct {
	host    string
	blobs   map[digest.Digest][]byte
	tags    map[string][]byte
	uploads int
}

func newRegistry(t *testing.T) *registry {
	r := &registry{blobs: map[digest.Digest][]byte{}, tags: map[string][]byte{}}
	s := httptest.NewServer(r)
	t.Cleanup(s.Close)
	r.host = s.Listener.Addr().String()
	return r
}

func (r *registry) ServeHTTP(w http.ResponseWriter, q *http.Request) {
	body, err := io.ReadAll(q.Body)
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	if q.URL.Path == "/token" {
		if user, password, _ := q.BasicAuth(); user != "user" || password != "right" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		fmt.Fprintf(w, `{"token":%q}`, strings.Join(q.URL.Query()["scope"], " "))
		return
	}
	name, what, found := strings.Cut(strings.TrimPrefix(q.URL.Path, "/v2/"), "/blobs/")
	if !found {
		name, what, _ = strings.Cut(name, "/manifests/")
	}
	switch scope := q.Header.Get("Authorization"); {
	case scope == "":
		scheme := "http"
		if q.TLS != nil {
			scheme = "https"
		}
		w.Header().Set("WWW-Authenticate", fmt.Sprintf(`Bearer realm="%s://%s/token",service="x",scope="repository:%s:pull,push"`, scheme, r.host, name))
		w.WriteHeader(http.StatusUnauthorized)
	case strings.HasPrefix(name, "closed/"), !strings.Contains(scope, "repository(plugin):"+name+":pull,push"):
		w.WriteHeader(http.StatusForbidden)
	case q.Method == http.MethodPost:
		w.Header().Set("Location", "/v2/"+name+"/blobs/uploads/1")
		w.WriteHeader(http.StatusAccepted)
	case q.Method == http.MethodPut:
		d := digest.FromBytes(body)
		if found {
			r.uploads++
		} else if d.String() != what {
			r.tags[what] = body
		}
		r.blobs[d] = body
		w.Header().Set("Docker-Content-Digest", d.String())
		w.WriteHeader(http.StatusCreated)
	default:
		b, ok := r.blobs[digest.Digest(what)]
		if !ok {
			w.WriteHeader(http.StatusNotFound)
			return
		}
		w.Header().Set("Docker-Content-Digest", what)
		w.Header().Set("Content-Length", fmt.Sprint(len(b)))
		if !found {
			w.Header().Set("Content-Type", manifestType)
		}
		w.Write(b)
	}
}

// TestTags checks which tags scripts/push uses, in a Git repository with several release tags.
func TestTags(t *testing.T) {
	dir := t.TempDir()
	progress, told := regexp.MustCompile(`(?m)^push: .*\n`), ""
	sh := func(script string, env ...string) (string, error) {
		cmd := exec.CommandContext(t.Context(), "sh", "-euc", script)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), "PATH="+dir+":"+os.Getenv("PATH"), "GIT_CONFIG_GLOBAL=/dev/null")
		cmd.Env = append(cmd.Env, env...)
		out, err := cmd.CombinedOutput()
		if err != nil {
			return string(out), err
		}
		told = strings.Join(progress.FindAllString(string(out), -1), "")
		return strings.TrimSpace(progress.ReplaceAllString(string(out), "")), nil
	}
	here, err := filepath.Abs("..")
	if err != nil {
		t.Fatal(err)
	}
	// Replace the push command with a script that prints its arguments. The fake build scripts check that only the
	// plugins are built, each immediately before it is pushed.
	if out, err := sh(`
		mkdir scripts && cp "$HERE/push" scripts
		printf '#!/bin/sh\necho "${VERSION#v}"\n' >scripts/version
		printf '#!/bin/sh\nshift 5; echo "$*"\n' >go
		printf '#!/bin/sh\necho "$GOARCH" >>built\n' >scripts/build
		printf '#!/bin/sh\n[ "$(wc -l <built)" = 1 ] || exit 1; mv built "$2"\n' >scripts/pluginarchive
		printf '#!/bin/sh\necho "${MACHINE:-x86_64}"\n' >uname
		chmod +x go uname scripts/*`, "HERE="+here); err != nil {
		t.Fatalf("write the scripts: %v: %s", err, out)
	}

	for _, c := range []struct{ name, script string }{
		{"in a source archive", ":"},
		{"before the first release", "git init -q; git -c user.name=x -c user.email=x commit -q --allow-empty -m x; git tag v1.0.0-rc.1"},
	} {
		got, err := sh(c.script+"; scripts/push registry.example/isthmus", "VERSION=1.0.0+1800000000.g01234567")
		if err != nil || !strings.HasPrefix(got, "1.0.0-1800000000.g01234567 latest\n") {
			t.Errorf("%s: %v, pushed as %s", c.name, err, got)
		}
	}

	if out, err := sh("for tag in v1.1.0 v1.1.1 v1.2.0 v1.10.0 v2.0.0-rc.1 other; do git tag $tag; done"); err != nil {
		t.Fatalf("tag releases: %v: %s", err, out)
	}
	const said = "latest still refers to the newest release; install this build as registry.example/isthmus:"
	for _, c := range []struct{ version, want string }{
		{"v1.10.0", "1.10.0 1.10 latest\n1.10.0-arm64 1.10-arm64 latest-arm64\n1.10.0-armv7 1.10-armv7 latest-armv7"},
		{"v1.2.0", "1.2.0 1.2\n1.2.0-arm64 1.2-arm64\n1.2.0-armv7 1.2-armv7"},
		{"v1.1.0", "1.1.0\n1.1.0-arm64\n1.1.0-armv7"},
		{"v2.0.0-rc.1", said + "2.0.0-rc.1\n2.0.0-rc.1\n2.0.0-rc.1-arm64\n2.0.0-rc.1-armv7"},
		{"1.10.0+4.g0123456789ab", said + "1.10.0-4.g0123456789ab\n1.10.0-4.g0123456789ab\n1.10.0-4.g0123456789ab-arm64\n1.10.0-4.g0123456789ab-armv7"},
	} {
		if got, err := sh("scripts/push registry.example/isthmus", "VERSION="+c.version); err != nil || got != c.want {
			t.Errorf("%s: %v, pushed as\n%s\nwant\n%s", c.version, err, got, c.want)
		}
	}
	const arm = "1.1.0-arm64\n1.1.0\n1.1.0-armv7"
	if got, err := sh("scripts/push registry.example/isthmus", "VERSION=v1.1.0", "MACHINE=aarch64"); err != nil || got != arm {
		t.Errorf("on ARM: %v, pushed as\n%s\nwant\n%s", err, got, arm)
	}
	if !regexp.MustCompile(`(?s)building the plugin for arm64.*arm64 can install it now.*building the plugin for amd64`).MatchString(told) {
		t.Errorf("it does not tell which plugin is there while it builds the next:\n%s", told)
	}
	for ref, want := range map[string]string{
		"":                       "REF is missing",
		"registry.example/x:1":   "has a tag",
		"registry.example:5/x:1": "has a tag",
		"registry.example/x@y":   "has a tag",
		"team/isthmus":           "does not begin with a registry",
		"registry.example":       "does not begin with a registry",
	} {
		if got, err := sh(`scripts/push "$REF"`, "REF="+ref); err == nil || !strings.Contains(got, want) {
			t.Errorf("REF %q: %v, %s; want %q", ref, err, got, want)
		}
	}
}
