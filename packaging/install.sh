#!/bin/sh
# Downloads isthmus for this host, verifies it, and runs isthmus setup with the arguments of this script:
#
#   curl -fsSL URL/install.sh | sudo sh -s -- [NAME=VALUE]...
#
# ISTHMUS_URL names another directory that contains the files of this release. The braces keep a shell from running any
# part of an incomplete download.
{
set -eu

version='@VERSION@'
checksums='
@CHECKSUMS@
'
url=${ISTHMUS_URL:-https://github.com/isthmus-net/isthmus/releases/download/v$version}

fail() {
	echo "isthmus: $*" >&2
	exit 1
}

download() {
	if command -v curl >/dev/null; then
		curl -fsSL --connect-timeout 30 --speed-limit 1 --speed-time 60 -o "$2" "$1"
	else
		wget -q -O "$2" "$1" # Some builds of BusyBox crash with the option for a timeout.
	fi
}

case $(uname -s):$(uname -m) in
Linux:x86_64) architecture=amd64 ;;
Linux:aarch64) architecture=arm64 ;;
Linux:armv7l | Linux:armv8l) architecture=armv7 ;;
*) fail "this host is $(uname -sm), but isthmus needs Linux on amd64, arm64 or ARMv7" ;;
esac

[ "$(id -u)" = 0 ] || fail 'only root can install isthmus; pipe this script into sudo sh'

archive=isthmus_${version}_linux_$architecture.tar.gz
checksum=$(echo "$checksums" | grep -F "  $archive") || fail "release $version has no file for $architecture"

# Hardened hosts run no programs from /tmp.
home=~root
work=$(mktemp -d "${TMPDIR:-$home}/isthmus.XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM

download "${url%/}/$archive" "$work/$archive" || fail "cannot download ${url%/}/$archive into $work. Check the network and the free space"
[ "$(cd "$work" && sha256sum "$archive")" = "$checksum" ] || fail "$archive has a wrong checksum, so nothing was installed. Try again"
tar -xzf "$work/$archive" -C "$work" isthmus || fail "cannot unpack $archive into $work. Free some space, or set TMPDIR"
[ -x "$work/isthmus" ] || fail "programs cannot run from $work. Set TMPDIR to a directory that is not mounted noexec"

"$work/isthmus" setup "$@" </dev/null
}
