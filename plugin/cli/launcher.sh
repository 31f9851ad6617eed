# Runs the program of the managed isthmus plugin. isthmus install has written this script and the variables above.

# Docker's data directory may have moved since then.
root=$(sed -n 's/.*"data-root"[[:space:]]*:[[:space:]]*"\([^"]*\)".*/\1/p' /etc/docker/daemon.json 2>/dev/null)

for program in /run/docker/isthmus "${root:-/var/lib/docker}/plugins/$id/rootfs/isthmus" "$plugins/$id/rootfs/isthmus"; do
	[ -e "$program" ] || continue
	[ ! -x "$program" ] || exec "$program" "$@"

	# The program cannot run, so this script reports the problem in its place.
	dir=$(readlink -f "$program")
	dir=${dir%/*/rootfs/isthmus}
	case $dir in
	*[!A-Za-z0-9_./-]*) echo "isthmus: $dir is mounted noexec. See docs/troubleshooting.md." ;; # The remedy would need quoting.
	*) printf 'isthmus: %s\n' "$noexec" | sed "s|/PLUGINS|$dir|g" ;;
	esac >&2
	exit 126
done

# The package may have replaced the plugin.
[ ! -x /usr/bin/isthmus ] || exec /usr/bin/isthmus "$@"

echo "isthmus: the managed plugin is no longer in $plugins. If Docker's data directory has moved, start Docker." \
	'If the plugin was removed, install it again.' >&2
exit 127
