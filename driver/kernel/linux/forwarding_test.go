//go:build kernel

package linux

import (
	"os/exec"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

// IgnoreForceForwarding makes k enable IPv6 forwarding globally, as it must before Linux 6.17.
func (k *Kernel) IgnoreForceForwarding() { k.firewall.ignoresForceForwarding = true }

// A host that applies the remedy keeps the routes that it learned from router advertisements.
func TestGlobalForwardingSettings(t *testing.T) {
	runtime.LockOSThread() // never unlocked, so that the thread exits with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	sh := func(command string) string {
		t.Helper()
		out, err := exec.Command("sh", "-ec", command).CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v\n%s", command, err, out)
		}
		return string(out)
	}
	sh(`ip link add eth0.7 type veth peer name sw; ip link set eth0.7 up; ip link set sw up
		echo 0 >/proc/sys/net/ipv6/conf/all/forwarding
		ip -6 route add 2001:db8::/32 via fe80::1 dev eth0.7 proto ra`)
	const want = "net.ipv6.conf.eth0/7.accept_ra=2 net.ipv6.conf.all.forwarding=1"
	if got := globalForwardingSettings(); got != want {
		t.Errorf("%s, want %s", got, want)
	}
	sh("sysctl -w " + want)
	if got := sh("cat /proc/sys/net/ipv6/conf/eth0.7/accept_ra /proc/sys/net/ipv6/conf/all/forwarding"); got != "2\n1\n" {
		t.Errorf("set to %q", got)
	}
}
