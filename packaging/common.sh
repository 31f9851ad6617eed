#!/bin/sh
# scripts/package prepends this file to the maintainer scripts of both packages.
set -e

say() { echo "isthmus: $*" >&2; }

# make_key creates the key file from the host's existing cluster key, or generates a new key. An existing host that has no
# key does not get one, because a new key would separate it from its cluster.
make_key() (
	key=/etc/isthmus/key kept=/var/lib/isthmus/key given=/etc/isthmus.key
	umask 077
	[ -e "$key" ] || [ ! -s "$kept" ] || { cat "$kept" && echo; } >"$key"
	[ -e "$key" ] || [ ! -s "$given" ] || cat "$given" >"$key"
	[ -e "$key" ] || [ -e /var/lib/isthmus/identity ] || head -c 32 /dev/urandom | base64 >"$key"
)

# managed succeeds if the managed plugin is installed, even if it is disabled. It would conflict with the service.
managed() {
	grep -qs '"isthmus.sock"' /var/lib/docker/plugins/*/config.json || ls /run/docker/plugins/*/isthmus.sock >/dev/null 2>&1
}

say_managed() {
	say 'this host has the managed plugin, so isthmus.service is disabled. To switch to the service, remove the containers of its networks,'
	say 'and run: isthmus uninstall && systemctl enable --now isthmus'
}

# by_hand prints a notice if isthmus serve was started manually and is still running.
by_hand() {
	if isthmus version --json 2>/dev/null | grep -q '"plugin"'; then
		say 'isthmus serve is already running. Stop it, and isthmus.service takes over a second later.'
	fi
}

# say_kept prints a notice if kernel objects remain after the package is removed.
say_kept() {
	if ls -d /sys/class/net/is-* >/dev/null 2>&1; then
		say 'the networks of this host stay in the kernel until the next reboot, so that running containers keep their connections.'
		say 'To remove them now, install isthmus again, and run: isthmus reset'
	fi
}
