// Package inherited resets the settings that a new network namespace copies from the machine. Only tests use it, so that
// their results do not depend on the distribution, or on whether Docker runs on the machine.
package inherited

import (
	"fmt"
	"os"
)

// defaults lists the kernel's defaults for the IPv4 settings that distributions and hardening guides change. IPv6 settings
// are not inherited. Forwarding comes first, because changing it also changes accept_redirects.
var defaults = []struct{ name, value string }{
	{"forwarding", "0"},
	{"accept_redirects", "1"},
	{"send_redirects", "1"},
	{"rp_filter", "0"},
	{"promote_secondaries", "0"},
	{"arp_announce", "0"},
	{"arp_filter", "0"},
	{"arp_ignore", "0"},
}

// Reset restores the kernel's defaults in the network namespace of the calling thread. That namespace must be new.
func Reset() error {
	for _, setting := range defaults {
		for _, dev := range []string{"all", "default", "lo"} {
			if err := os.WriteFile("/proc/sys/net/ipv4/conf/"+dev+"/"+setting.name, []byte(setting.value), 0); err != nil {
				return fmt.Errorf("reset inherited setting: %w", err)
			}
		}
	}

	return nil
}
