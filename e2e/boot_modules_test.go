//go:build e2e && boot

package e2e

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// moduleSteps lists networks with the modules that each is the first to need. The order matters, because a module stays
// loaded.
var moduleSteps = []struct {
	modules string
	row     featureRow
}{
	{"vxlan", featureRow{"vteps", "-o vni=100 -o port=4789 -o vteps=10.99.0.1,10.99.0.2", ""}},
	{"nft_fib_inet", featureRow{"vxlan", "", ""}},
	{"nft_masq", featureRow{"host-gw", "-o mode=host-gw", "external"}},
	{"nft_nat", featureRow{"published", "-o mode=host-gw", "published"}},
	{"nft_numgen nft_redir", featureRow{"service", "-o vip.peer=" + featureService, "service"}},
	{"ipvlan", featureRow{"ipvlan", "-o mode=ipvlan -o parent=eth0", ""}},
	{"8021q", featureRow{"vlan", "-o mode=macvlan -o parent=eth0.50", ""}},
	{"ipip", featureRow{"ipip", "-o mode=host-gw -o fallback=ipip", ""}},
	{"wireguard tun", featureRow{"encrypted", "-o encrypt=wireguard", ""}},
}

// optionalModules stay disabled, because networks must work without them.
const optionalModules = "nft_reject_inet sch_ingress cls_bpf"

// bareError matches an error of the kernel at the end of a line. An explained error is in parentheses.
var bareError = regexp.MustCompile(`(?m)^.*: (operation not supported|no such file or directory)[.;]?( .*)?$`)

// TestBootMissingModules disables modules as hardening guides do. isthmus must name each module that a network needs, and
// the network must work once the module is available.
func TestBootMissingModules(t *testing.T) {
	if name, _ := os.Hostname(); name != "machine" {
		t.Fatal("this test changes the configuration of modprobe, so it runs only in the emulated machine")
	}

	disableModules(t, optionalModules)
	for _, step := range moduleSteps {
		disableModules(t, step.modules)
	}

	s := newSite(t, lab.Config{Hosts: 2})
	awaitPrints(t, s.Host(1), "isthmus doctor", "modprobe vxlan", "modprobe nft_fib_inet")

	for _, step := range moduleSteps {
		t.Run(step.modules, func(t *testing.T) {
			eventually(t, 20*time.Second, func() error { return namesModules(t, s, step.row, step.modules) })
			discard(t, s, step.row.name)

			if err := os.Remove(modprobeFile(step.modules)); err != nil {
				t.Fatal(err)
			}

			runFeatures(t, s, []featureRow{step.row})
		})
	}
}

func modprobeFile(modules string) string {
	return "/etc/modprobe.d/" + strings.Fields(modules)[0] + ".conf"
}

func disableModules(t *testing.T, modules string) {
	config := ""
	for module := range strings.FieldsSeq(modules) {
		config += "install " + module + " /bin/false\n"
	}

	if err := os.WriteFile(modprobeFile(modules), []byte(config), 0o644); err != nil {
		t.Fatal(err)
	}
}

// namesModules tries to use a network on all hosts. It returns an error unless Docker's errors or the status name the
// modules.
func namesModules(t *testing.T, s *site, row featureRow, modules string) error {
	const script = `exec 2>&1
		docker network create -d isthmus:latest --ipam-driver isthmus:latest "$@" >/dev/null
		docker run -d --name box --network-alias peer --network "$NETWORK" $PORTS "$IMAGE" box serve >/dev/null
		isthmus status
		isthmus networks
		true`

	ports := ""
	if row.has("published") {
		ports = "-p8080:80"
	}

	output := ""
	for _, h := range s.Hosts() {
		args := []string{"env", "NETWORK=" + row.name, "PORTS=" + ports, "IMAGE=" + lab.Image, "sh", "-c", script, "sh"}
		output += lab.Must(t)(h.Exec(t.Context(), append(append(args, row.arguments()...), row.name)...)) + "\n"
	}

	if bare := bareError.FindString(output); bare != "" {
		t.Errorf("an error of the kernel has no explanation: %s", bare)
	}

	for module := range strings.FieldsSeq(modules) {
		if !regexp.MustCompile(`modprobe[-\w ]* ` + module + `\b`).MatchString(strings.Join(strings.Fields(output), " ")) {
			return fmt.Errorf("nothing advises loading %s:\n%s", module, output)
		}
	}

	t.Log(output)

	return nil
}

// discard removes what namesModules may have created.
func discard(t *testing.T, s *site, network string) {
	for _, h := range s.Hosts() {
		sh(t, h, "docker rm -f box || true; docker network rm "+network+" || true")
	}
}
