# Above are the variables and the arguments of this host's invitation. The last lines run all of it, so that half of it,
# after a broken connection, does nothing.
fail() {
	echo "isthmus: $*" >&2
	exit 1
}

# is_member reports whether this host is in the cluster already, or waits with it for the first network.
is_member() {
	if [ -n "$cluster" ]; then
		"$1" status --json 2>/dev/null | grep -q "^  \"cluster\": \"$cluster\","
	else
		"$1" members --json 2>/dev/null | grep -q "\"address\": \"$inviter\""
	fi
}

join_by_plugin() {
	command -v docker >/dev/null || fail 'install Docker on this host first'
	! docker plugin inspect "$plugin" >/dev/null 2>&1 || fail "this host has the plugin $plugin already. If no" \
		"network uses it, run: docker plugin disable $plugin && docker plugin rm $plugin; then try again"
	[ ! -s "$file" ] || [ "$(cat "$file")" = "$key" ] || fail "$file has another key: move it away, and try again"
	keep_key
	case $(uname -m) in
	"$machine") ;;
	x86_64) reference=$amd64 ;;
	aarch64) reference=$arm64 ;;
	armv7l | armv8l) reference=$armv7 ;;
	esac
	docker plugin install --grant-all-permissions --alias "$plugin" "$reference" "$@"
	/run/docker/isthmus install
}

join_by_service() {
	command -v isthmus >/dev/null || fail 'install the package isthmus on this host first'
	[ "$(isthmus networks --json 2>/dev/null || echo '[]')" = '[]' ] ||
		fail 'this host has networks already: see isthmus members for its cluster'
	keep_key
	for setting; do
		sed -i -e "/^[[:space:]]*${setting%%=*}[[:space:]]*=/d" -e '$a\' /etc/isthmus/isthmus.conf # the last line may lack its end
		echo "$setting" >>/etc/isthmus/isthmus.conf
	done
	systemctl restart isthmus
}

keep_key() { [ -z "$key" ] || (umask 077 && mkdir -p "${file%/*}" && printf '%s\n' "$key" >"$file"); }

set -e
[ "$(id -u)" = 0 ] || fail 'a host joins as root: isthmus invite | ssh root@HOST sh'
command=/run/docker/isthmus
[ -n "$plugin" ] || command=isthmus
if is_member "$command" </dev/null; then
	echo "$(uname -n) is a member already"
	exit
fi
if [ -n "$plugin" ]; then join_by_plugin "$@" </dev/null; else join_by_service "$@" </dev/null; fi
