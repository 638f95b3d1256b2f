#!/bin/sh
# released.sh COMMIT FILE: builds a release's program from this repository's history. Builds nothing where the history is missing.
set -eu
commit=$1 file=$2
cd "$(dirname "$0")/../.."
git cat-file -e "$commit^{commit}" 2>/dev/null || exit 0
echo "building $file, once for this machine" >&2
here=$PWD
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
trap 'exit 130' INT TERM
git archive "$commit" | tar -x -C "$source"
# The releases share the dependencies whose features differ from today's, but nothing of their own.
target=$CARGO_TARGET_DIR-released
[ -d "$target" ] || .ci/copy-deps "$target"
rm -rf "$target"/debug/build/dos-cluster
cd "$source"
export CARGO_TARGET_DIR="$target" CARGO_INCREMENTAL=0
# With today's profiles, so that the dependencies fit: the first release optimised all of them.
profiles() { awk -v wanted="$1" '/^\[/ { is = /^\[profile/ } is == wanted' "$2"; }
{ profiles 0 Cargo.toml && profiles 1 "$here/Cargo.toml"; } >manifest
mv manifest Cargo.toml
# With TODAYS_LIBRARIES set, the release takes those versions that its manifest allows, because they are compiled already.
if [ -n "${TODAYS_LIBRARIES:-}" ]; then
	cp "$here/Cargo.lock" .
	cargo update --quiet --workspace
fi
cargo build --locked $TEST_FEATURES
install -D "$target/debug/dos-cluster" "$file"
