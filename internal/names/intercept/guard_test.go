//go:build kernel

package intercept

import (
	"bufio"
	"fmt"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/names/guard"
)

// TestGuard checks that package guard lets a denied query pass exactly while it is intercepted.
func TestGuard(t *testing.T) {
	const query = "\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x02db\x00\x00\x01\x00\x01"

	eachMechanism(t, func(t *testing.T) {
		ns := dockerSandbox(t)

		box := guard.NewSandbox(fmt.Sprintf("/proc/self/fd/%d", ns.Fd()), t.TempDir())
		if err := box.Write(guard.Names{Denied: []string{"db"}}.Rules(), false); err != nil {
			t.Fatal(err)
		}

		expect := func(want string, timeout time.Duration) {
			t.Helper()

			c := dial(t, ns, "udp")
			_ = c.SetDeadline(time.Now().Add(timeout))
			fmt.Fprint(c, query)

			if got, err := bufio.NewReader(c).ReadString('\n'); got != want {
				t.Errorf("got %q, %v, want %q", got, err, want)
			}
		}

		expect("", 200*time.Millisecond)

		s := open(t, ns)
		expect("isthmus\n", patience)

		if got := []string{ask(dial(t, ns, "tcp")), ask(s.Docker)}; got[0] != "isthmus" || got[1] != "docker" {
			t.Errorf("a TCP client and the plugin get answers from %q", got)
		}

		if err := s.Close(); err != nil {
			t.Error(err)
		}

		expect("", 200*time.Millisecond)
	})
}
