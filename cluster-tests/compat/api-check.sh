#!/bin/sh
# api-check.sh TOOL RELEASED.json: fails for whatever cargo-semver-checks finds that api-growth.txt does not allow. The tool itself can
# allow a kind of change only for a whole crate.
set -eu
here=$(realpath "$(dirname "$0")")
[ -f "$2" ] || { echo 'skipped: api-check: needs history: this checkout lacks the last release' >&2; exit; }
current=$CARGO_TARGET_DIR/doc/dos_cluster.json
rm -rf "$CARGO_TARGET_DIR/doc" # or cargo takes the pages of `make doc` for the result
RUSTDOC=$here/rustdoc-json cargo doc --locked --no-deps --lib $TEST_FEATURES
export RUST_MIN_STACK=67108864 # the tool is not optimised
report=$("$1" semver-checks --color never --release-type minor --baseline-rustdoc "$2" --current-rustdoc "$current" 2>&1) && exit
found=$(echo "$report" | awk '/^--- / { lint = $2 == "failure" ? $3 : "" } /^$/ { list = 0 } list && lint { $1 = $1; print lint, $0 } /^Failed in:/ { list = 1 }')
[ -n "$found" ] || { echo "$report" >&2; exit 1; }
if echo "$found" | grep -vE "$(grep '^[^#]' "$here/api-growth.txt")"; then
	echo 'These changes break programs of the last release: see "What was offered stays" in src/README.md.' >&2
	exit 1
fi
echo "api-check: $(echo "$found" | wc -l) additions, all of them allowed"
