package lab

import (
	"context"
	"os"
	"strings"
)

// This file implements Config.Hardened. The values are from the CIS benchmarks for Debian and Ubuntu, and from the role
// os_hardening of dev-sec. Where the two differ, or other guides go further, the strictest value applies. Settings that
// are not per namespace, such as disabled modules, are boot options of the emulated machine in scripts/test.

// hardenedInherited are the sysctls that a new network namespace copies from the initial one.
const hardenedInherited = `
	net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1
	net.ipv4.conf.all.arp_ignore=2 net.ipv4.conf.default.arp_ignore=2
	net.ipv4.conf.all.arp_announce=2 net.ipv4.conf.all.arp_filter=1
	net.ipv4.conf.all.log_martians=1 net.ipv4.conf.default.log_martians=1
	net.ipv4.conf.all.accept_source_route=0 net.ipv4.conf.default.accept_source_route=0
	net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.default.accept_redirects=0
	net.ipv4.conf.all.secure_redirects=0 net.ipv4.conf.default.secure_redirects=0
	net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.default.send_redirects=0
	net.ipv4.conf.all.shared_media=0 net.ipv4.conf.default.shared_media=0`

const hardenedIPv4 = `
	net.ipv4.ip_forward=0
	net.ipv4.icmp_echo_ignore_broadcasts=1 net.ipv4.icmp_ignore_bogus_error_responses=1
	net.ipv4.icmp_ratelimit=100 net.ipv4.icmp_ratemask=88089
	net.ipv4.tcp_syncookies=1 net.ipv4.tcp_timestamps=0 net.ipv4.tcp_rfc1337=1`

const hardenedIPv6 = `
	net.ipv6.conf.all.forwarding=0
	net.ipv6.conf.all.accept_ra=0 net.ipv6.conf.default.accept_ra=0
	net.ipv6.conf.all.accept_redirects=0 net.ipv6.conf.default.accept_redirects=0
	net.ipv6.conf.all.accept_source_route=0 net.ipv6.conf.default.accept_source_route=0
	net.ipv6.conf.default.router_solicitations=0 net.ipv6.conf.default.accept_ra_rtr_pref=0
	net.ipv6.conf.default.accept_ra_pinfo=0 net.ipv6.conf.default.accept_ra_defrtr=0
	net.ipv6.conf.default.autoconf=0 net.ipv6.conf.default.dad_transmits=0 net.ipv6.conf.default.max_addresses=1
	net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1`

const hardenedMounts = `
	mount --bind /var/tmp /var/tmp
	for dir in /tmp /var/tmp /dev/shm /run; do mount -o remount,bind,nosuid,nodev,noexec $dir; done
	mount -o remount,bind,nosuid,nodev /var/lib/docker
	mount -o remount,nosuid,nodev,noexec,hidepid=2 /proc`

const hardenedUmask = "027"

// harden applies the sysctls and mount options to a host whose engine has not started yet.
func (h *Host) harden(ctx context.Context) error {
	sysctls := hardenedInherited + hardenedIPv4
	if HasIPv6() {
		sysctls += hardenedIPv6
	}

	if _, err := h.Exec(ctx, append([]string{"sysctl", "-qw"}, strings.Fields(sysctls)...)...); err != nil {
		return err
	}

	_, err := h.Exec(ctx, "sh", "-ec", hardenedMounts)

	return err
}

// InheritedSysctls returns the options of docker run that give a container the sysctls that it would inherit from a real
// host. The containers of a lab inherit the sysctls of the machine instead.
func (l *Lab) InheritedSysctls() (options []string) {
	if !l.config.Hardened {
		return nil
	}

	for sysctl := range strings.FieldsSeq(hardenedInherited) {
		options = append(options, "--sysctl="+sysctl)
	}

	return options
}

// HasIPv6 reports whether the machine's kernel was booted with IPv6. Without it, labs use only IPv4.
func HasIPv6() bool {
	_, err := os.Stat("/proc/sys/net/ipv6")
	return err == nil
}
