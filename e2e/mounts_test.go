//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestPluginMounts checks what the managed plugin sees of its host, after an upgrade from the manifest of the previous release.
func TestPluginMounts(t *testing.T) {
	t.Parallel()
	s, must := &site{Lab: lab.New(t, lab.Config{Hosts: 1})}, lab.Must(t)
	h, old := s.Host(1), t.TempDir()
	if err := os.CopyFS(old, os.DirFS(pluginDir(t))); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(old, "config.json"), []byte(must(runLocal(t, "git", "show", previousRelease+":plugin/config.json"))), 0o644); err != nil {
		t.Fatal(err)
	}
	s.ref = must(s.StorePluginAs(old, "isthmus:old"))
	installAs(t, s, h, "isthmus", "modules.source=/usr/lib")
	set := func(t *testing.T, settings string) {
		sh(t, h, "docker plugin disable -f isthmus; docker plugin set isthmus "+settings+"; docker plugin enable isthmus")
		s.awaitMembers(t, 1)
	}
	healthy := func(t *testing.T) {
		eventually(t, 30*time.Second, func() error {
			found, err := problemsOn(t.Context(), h, "status")
			if err == nil && len(found) > 0 {
				err = fmt.Errorf("problems: %+v", found)
			}
			return err
		})
	}
	mounts := func(t *testing.T) string { return sh(t, h, `cut -d' ' -f5,6 /proc/$(pidof isthmus)/mountinfo`) }
	runParts(t, []part{
		{"upgrade", func(t *testing.T) {
			ref := must(s.StorePlugin(pluginDir(t)))
			sh(t, h, `docker plugin disable -f isthmus
				mkdir /etc/secrets; mount -t tmpfs tmpfs /etc/secrets; mv /etc/isthmus.key /etc/secrets/key; ln -s /etc/secrets /etc/current
				docker plugin upgrade --skip-remote-check --grant-all-permissions isthmus `+ref+`
				docker plugin set isthmus KEY_FILE=/etc/current/key
				docker plugin enable isthmus`)
			s.awaitMembers(t, 1)
			healthy(t)
		}},
		{"read-only", func(t *testing.T) {
			all := mounts(t)
			for line := range strings.Lines(all) {
				isWritableHostMount := strings.HasPrefix(line, "/host/") && !strings.Contains(line, " ro")
				if strings.Contains(line, "/modules") || isWritableHostMount {
					t.Errorf("the plugin has the mount %s", line)
				}
			}
			if !strings.Contains(all, "/host/etc/secrets ro") {
				t.Errorf("the plugin lacks the mount below /etc:\n%s", all)
			}
			sh(t, h, "touch /etc/secrets/writable-for-the-host")
		}},
		{"other-settings", func(t *testing.T) {
			set(t, "proc.source=/proc etc.source=/etc")
			// The plugin sets sysctls without a writable /host/proc.
			sh(t, h, "echo 0 >/proc/sys/net/ipv6/conf/eth0/forwarding; echo 0 >/proc/sys/net/ipv4/conf/eth0/forwarding")
			s.createNetwork(t, "routed", []string{"--subnet", "10.32.0.0/16", "-o", "mode=host-gw"})
			run(t, h, "web", "routed")
			eventually(t, 30*time.Second, func() error {
				_, err := h.Exec(t.Context(), "grep", "-x", "2", "/proc/sys/net/ipv4/conf/eth0/forwarding")
				return err
			})
		}},
		{"system-file", func(t *testing.T) {
			sh(t, h, "mv /etc/hosts /root/")
			awaitProblem(t, h, problem.SystemFileAtRisk, "/etc/hosts")

			sh(t, h, "mv /root/hosts /etc/")
			healthy(t)
		}},
		{"link-out-of-etc", func(t *testing.T) {
			sh(t, h, "cp -a /etc/secrets /srv/; ln -sfn /srv/secrets /etc/current")
			set(t, "FORWARD=on")
			awaitProblem(t, h, problem.FileOutside, "/srv/secrets/key", "key.source")
			if p, err := findProblem(t.Context(), h, problem.FileGone); err == nil {
				t.Errorf("the file exists, but: %s", p)
			}
			set(t, "KEY_FILE= key.source=/etc/current/key")
			healthy(t)
		}},
	})
}
