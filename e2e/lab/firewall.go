package lab

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// This file implements Config.Firewall. The rules come from the manual, so that the tests prove what users are told.

// A Firewall is a program that denies traffic by default. Its value is the heading of its section in docs/firewall.md.
type Firewall string

// The firewalls of the manual.
const (
	UFW       Firewall = "ufw"
	Nftables  Firewall = "nftables"
	Firewalld Firewall = "firewalld"
)

// RunFirewalld is a script that starts firewalld and waits until it responds. D-Bus must be running.
const RunFirewalld = "firewalld; timeout 120 sh -c 'until firewall-cmd -q --state; do sleep 0.05; done'"

// A firewallProfile describes how a host runs a firewall.
type firewallProfile struct {
	packages  []string // in addition to tree.HostPackages
	service   string   // the script that replaces the firewall's service at each boot
	configure string   // the script that applies the code blocks of the manual, which are in $1
}

var firewallProfiles = map[Firewall]firewallProfile{
	UFW: {
		packages:  []string{"ufw"},
		service:   "/lib/ufw/ufw-init start quiet",
		configure: `eval "$1"`,
	},
	Nftables: {
		service:   "nft -f /etc/nftables.conf",
		configure: `echo "$1" >/etc/nftables.conf; nft -f /etc/nftables.conf`,
	},
	Firewalld: {
		packages:  []string{"firewalld", "dbus-daemon"},
		service:   "mkdir /run/dbus; dbus-daemon --system --fork; " + RunFirewalld,
		configure: `eval "$1"`,
	},
}

// manualSubnet is the subnet of the hosts in docs/firewall.md.
const manualSubnet = "192.0.2.0/24"

var codeLine = regexp.MustCompile(`(?m)^    .*\n`)

// EnableFirewall starts a firewall with the rules of the manual on a host that has its programs. The engine detects
// firewalld only at startup. Only the firewall of [Config] starts again after a reboot.
func (h *Host) EnableFirewall(ctx context.Context, f Firewall) error {
	rules, err := h.lab.FirewallRules(string(f))
	if err != nil {
		return err
	}

	if err := h.startFirewall(ctx, f); err != nil {
		return err
	}

	_, err = h.Exec(ctx, "sh", "-ec", firewallProfiles[f].configure, "sh", rules)

	return err
}

func (h *Host) startFirewall(ctx context.Context, f Firewall) error {
	_, err := h.Exec(ctx, "sh", "-ec", firewallProfiles[f].service)
	return err
}

// FirewallRules returns the code blocks between a heading of docs/firewall.md and the next heading, with the lab's
// underlay as the subnet of the hosts.
func (l *Lab) FirewallRules(heading string) (string, error) {
	page, err := readManual("firewall.md")
	if err != nil {
		return "", err
	}

	_, section, _ := strings.Cut(page, "# "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n#")

	rules := strings.Join(codeLine.FindAllString(section, -1), "")
	if rules == "" {
		return "", fmt.Errorf("read docs/firewall.md: there is no code under the heading %q", heading)
	}

	if l.config.IPv6Underlay {
		return strings.NewReplacer(manualSubnet, underlay6.String(), "ip saddr", "ip6 saddr", "family=ipv4", "family=ipv6").Replace(rules), nil
	}

	return strings.ReplaceAll(rules, manualSubnet, underlay4.String()), nil
}

// readManual returns a page of the manual of the repository that contains the working directory.
func readManual(name string) (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}

	for ; dir != "/"; dir = filepath.Dir(dir) {
		page, err := os.ReadFile(filepath.Join(dir, "docs", name))
		if !errors.Is(err, os.ErrNotExist) {
			return string(page), err
		}
	}

	return "", fmt.Errorf("read docs/%s: the working directory is outside the repository", name)
}
