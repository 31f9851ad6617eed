//go:build kernel

package enforce

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/policy"
)

// TestManualCommands checks that each nft command that the manual recommends for a container with an allow list ends, and
// that they show the policy. Some commands loop on the wildcard hook.
func TestManualCommands(t *testing.T) {
	r := newRig(t).connect()
	r.enforce(r.endpoint(policy.Lists{To: "any:80/udp"}, nil))

	name := policy.TableName(id[:12])
	r.container.Sh("nft add table inet isthmus_services; nft add table ip isthmus; nft add table ip isthmus_names")

	recommended := regexp.MustCompile("nsenter -t PID -n (nft [^`\n]*)")
	shown := ""

	for _, page := range []string{"policy.md", "kernel-objects.md"} {
		text, err := os.ReadFile("../../../docs/" + page)
		if err != nil {
			t.Fatal(err)
		}

		for _, match := range recommended.FindAllStringSubmatch(string(text), -1) {
			command := strings.ReplaceAll(match[1], "isthmus_allow_ID", name)
			shown += r.container.Sh("ulimit -v 1000000; timeout 20 %s", command)
		}
	}

	for _, want := range []string{"table inet " + name, "dport 80", "chain programs"} {
		if !strings.Contains(shown, want) {
			t.Errorf("no command shows %q:\n%s", want, shown)
		}
	}
}
