# The functions with which scripts/test runs test commands and counts their results.
# shellcheck shell=sh disable=SC2154 # scripts/test sets $dry_run, $deadline and $tier

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
scratch=$work         # The files of the current command.
results=$work/results # One line per test: pass, fail, skip or flaky, then the package and the name.
: >"$results"
: >"$work/messages"
: >"$work/omitted"   # One line per test for which MINUTES has left no time.
: >"$work/durations" # One line per top-level test: the seconds, the tier and the name.

fail() { echo "fail $*" >>"$results"; }

# step COMMAND...: runs a command that is not a Go test, except in a dry run.
step() { [ -n "$dry_run" ] || "$@"; }

# check COMMAND...: runs a command that counts as one test.
check() { step "$@" && echo "pass $tier" >>"$results"; }

# attempt FORMAT COMMAND...: runs a command that prints go test -json events, shows them in a format of gotestsum, and
# writes the result lines to $scratch/attempt.
attempt() {
	format=$1
	shift
	: >"$scratch/events"
	: >"$scratch/attempt"
	if [ -n "$dry_run" ]; then
		echo "$@"
		return
	fi

	{
		"$@"
		echo $? >"$scratch/status"
	} | go tool -modfile scripts/tools.mod gotestsum --format "$format" --format-hide-empty-pkg --hide-summary skipped \
		--jsonfile "$scratch/events" --raw-command -- cat

	# A test that has no result was running when its process crashed or timed out.
	sed -nE 's/.*"Action":"(run|pass|fail|skip)","Package":"([^"]*)","Test":"(([^"\\]|\\.)*)".*/\1 \2 \3/p' "$scratch/events" |
		awk '$1 == "run" { running[$2 " " $3]; next } { delete running[$2 " " $3]; print }
			END { for (test in running) print "fail", test }' >"$scratch/attempt"
	sed -nE 's/.*"Test":"([^"/]*)","Elapsed":([0-9]+).*/\2 \1/p' "$scratch/events" |
		awk -v tier="$tier" '{ print $1, tier, $2 }' >>"$work/durations"

	if grep -q '^fail ' "$scratch/attempt"; then
		last_messages >>"$work/messages"
	elif [ "$(cat "$scratch/status")" != 0 ] || grep -q '"Action":"fail"' "$scratch/events"; then
		echo "fail tier $tier, outside of its tests" >>"$scratch/attempt"
	elif ! grep -q '^pass ' "$scratch/attempt"; then
		echo "fail tier $tier, which ran no test" >>"$scratch/attempt"
	fi
}

# run FORMAT COMMAND...: runs tests once.
run() {
	attempt "$@"
	cat "$scratch/attempt" >>"$results"
}

# last_messages: prints what each failed test of the last attempt logged, without the logs of plugins and engines.
last_messages() {
	awk '$1 == "fail" { print $3 }' "$scratch/attempt" | while read -r name; do
		grep -F "\"Test\":\"$name\",\"Output\":\"    " "$scratch/events" |
			sed -E '/: engine of /,$d; / level=/d; s/.*"Test":"([^"]*)","Output":" *(.*)\\n".*/\1: \2/' |
			tail -n 8 |
			cut -c -500
	done
}

# run_e2e COMMAND...: runs end-to-end tests. The rerun repeats whole tests, because their subtests depend on each other.
run_e2e() {
	attempt testname "$@"
	if [ "${RERUN:-}" = 1 ] && grep -q '^fail [^ ]* Test' "$scratch/attempt"; then
		mv "$scratch/attempt" "$scratch/first"
		passed=$(awk '$1 == "pass" && $3 !~ "/" { print $3 }' "$scratch/first" | paste -sd '|')
		grep -E "^[a-z]+ [^ ]+ ($passed)(/|\$)" "$scratch/first" >>"$results"
		printf '\n== %s: running the failed tests once more ==\n' "$tier"
		skipped=$({ echo "$passed" && cat "$work/omitted"; } | paste -sd '|')
		attempt testname "$@" ${deadline:+-until 0} -skip "^($skipped)\$" # The deadline must not hide a failure.
		sed -n 's/^fail /pass /p' "$scratch/first" | grep -xFf "$scratch/attempt" | sed 's/^pass /flaky /' >>"$results"
	fi
	cat "$scratch/attempt" >>"$results"
}

# together FIRST SECOND: calls two functions that run tests at the same time, and prints the output of SECOND afterwards.
# Unlike a background job, a member of a pipeline ends on an interrupt.
together() {
	mkdir -p "$work/second"
	(scratch=$work/second && "$2" >"$scratch/output" 2>&1) | "$1"
	cat "$work/second/output"
}

print_times() {
	printf '\nSlowest tests:\n'
	sort -rn "$work/durations" | awk 'shown[$2]++ < 5 && $1 > 0 { printf "%6d s  %s: %s\n", $1, $2, $3 }'
	printf '\nTiers:\n'
	cat "$work/tiers"
}

# print_results ends the output with the failures and the counts, and fails if a test has failed.
print_results() {
	tail -n 40 "$work/messages"
	echo
	sed 's/^/NOT RUN (no time left): /' "$work/omitted"
	sed -nE 's/^flaky /FLAKY (passed when run again): /p; s/^fail /FAILED: /p; s/^skip /FAILED (skipped): /p' "$results"

	failed=$(grep -cE '^(fail|skip) ' "$results") # A skipped test proves nothing.
	echo "$(grep -c '^pass ' "$results") passed, $failed failed"
	[ "$failed" = 0 ]
}
