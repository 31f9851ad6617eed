//go:build e2e

package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestPluginAlias checks the remedy for a missing --ipam-driver if the managed plugin is installed under another name.
func TestPluginAlias(t *testing.T) {
	const alias = "mesh:stable"
	l := lab.New(t, lab.Config{Hosts: 1})
	h := l.Host(1)
	ref := lab.Must(t)(l.StorePlugin(pluginDir(t)))
	docker(t, h, "plugin", "install", "--grant-all-permissions", "--alias", alias, ref)

	refusal := sh(t, h, "! docker network create -d "+alias+" app")
	remedy := regexp.MustCompile(`--ipam-driver \S+`).FindString(refusal)
	if remedy != "--ipam-driver "+alias {
		t.Fatalf("the error does not name %s: %s", alias, refusal)
	}

	sh(t, h, "docker network create -d "+alias+" "+remedy+" app")

	// Without the Docker socket, the plugin cannot determine its name.
	docker(t, h, "plugin", "disable", "-f", alias)
	docker(t, h, "plugin", "set", alias, "docker.source=/dev/null")
	docker(t, h, "plugin", "enable", alias)

	refusal = sh(t, h, "! docker network create -d "+alias+" other")
	if !strings.Contains(refusal, "the name that you pass to -d") {
		t.Errorf("the error does not describe the name: %s", refusal)
	}
}
