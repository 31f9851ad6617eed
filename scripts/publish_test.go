package scripts

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
)

// TestPublish runs scripts/publish with stubs that print the calls of gh and of the program that pushes plugins.
func TestPublish(t *testing.T) {
	const (
		account = "PLUGIN_REF=registry.example/isthmus REGISTRY_USER=user REGISTRY_PASSWORD=password "
		pushes  = `(?s)^push 1.2.0 1.2 latest\npush 1.2.0-arm64 .*push 1.2.0-armv7 [^\n]*\n`
	)

	source := fstest.MapFS{
		"scripts/publish": {Data: []byte(read(t, "publish")), Mode: 0o755},
		"scripts/push":    {Data: []byte(read(t, "push")), Mode: 0o755},
		"scripts/version": stub(`echo "${SOURCE_VERSION:-1.2.0}"`),
		"scripts/uname":   stub(`echo x86_64`),
		"scripts/go":      stub(`[ "${FAULT:-}" != registry ] || exit 1; shift 5; echo push "$@"`),
		"scripts/gh": stub(`case "$1 $2" in
			"repo view") echo https://github.example/isthmus ;;
			"release view") [ "${FAULT:-}" = exists ] ;;
			*) echo gh "$@" ;;
			esac`),
	}

	sums := &fstest.MapFile{}
	source["build/release/SHA256SUMS"] = sums
	for _, arch := range []string{"amd64", "arm64", "armv7"} {
		sums.Data = append(sums.Data, "isthmus-plugin_1.2.0_linux_"+arch+".tar.gz\n"...)
		sums.Data = append(sums.Data, "isthmus-plugin_1.2.0-rc.1_linux_"+arch+".tar.gz\n"...)
		source["build/release/isthmus_1.2.0_linux_"+arch+".tar.gz"] = &fstest.MapFile{}
		source["build/release/isthmus_1.2.0-rc.1_linux_"+arch+".tar.gz"] = &fstest.MapFile{}
	}

	dir := t.TempDir()
	if err := os.CopyFS(dir, source); err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct {
		name, env, args string
		succeeds        bool
		output          string
	}{
		{"release", account, "v1.2.0", true, pushes + `gh release create v1.2.0 .*SHA256SUMS.*/blob/v1.2.0/CHANGELOG.md.*example/isthmus:1.2.0.*--prerelease=false\n$`},
		{"second attempt", account + "FAULT=exists", "v1.2.0", true, pushes + `gh release upload v1.2.0 .* --clobber\ngh release edit v1.2.0 --draft=false\n$`},
		{"prerelease without plugins", "PLUGIN_REF=none SOURCE_VERSION=1.2.0-rc.1", "v1.2.0-rc.1", true, `^gh release create .*--prerelease=true\n$`},
		{"first prerelease", account + "SOURCE_VERSION=1.2.0-rc.1", "v1.2.0-rc.1", true, `^latest still [^\n]*\npush 1.2.0-rc.1\npush 1.2.0-rc.1-arm64\npush 1.2.0-rc.1-armv7\ngh `},
		{"check", account, "--check v1.2.0", true, `^$`},
		{"registry fails", account + "FAULT=registry", "v1.2.0", false, `^$`},
		{"wrong tag", account, "--check v1.3.0", false, `^publish: .*cmd/isthmus/VERSION contains 1.3.0\n$`},
		{"changed source", account + "SOURCE_VERSION=1.2.0+dirty", "v1.2.0", false, `^publish: .*does not match`},
		{"other files", account + "SOURCE_VERSION=1.3.0", "v1.3.0", false, `^publish: .*run scripts/release\n$`},
		{"no name", "", "--check v1.2.0", false, `^publish: PLUGIN_REF is not set`},
		{"name without registry", account + "PLUGIN_REF=team/isthmus", "--check v1.2.0", false, `does not begin with a registry`},
		{"no password", account + "REGISTRY_PASSWORD=", "--check v1.2.0", false, `^publish: set REGISTRY_USER and`},
	} {
		t.Run(c.name, func(t *testing.T) {
			cmd := exec.CommandContext(t.Context(), "sh", append([]string{dir + "/scripts/publish"}, strings.Fields(c.args)...)...)
			cmd.Env = append(strings.Fields(c.env), "PATH="+dir+"/scripts:"+os.Getenv("PATH"))

			out, err := cmd.CombinedOutput()
			out = regexp.MustCompile(`(?m)^push: (building|hosts) .*\n`).ReplaceAll(out, nil)

			if (err == nil) != c.succeeds || !regexp.MustCompile(c.output).Match(out) {
				t.Errorf("got %v, want success %t and the output %s:\n%s", err, c.succeeds, c.output, out)
			}
		})
	}
}
