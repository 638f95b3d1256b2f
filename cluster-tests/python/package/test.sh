#!/bin/sh
# test.sh BIN PROGRAM wheel|git|bench: installs the Python package outside the checkout, and tests
# or measures it against servers of PROGRAM. BIN has python, maturin and mypy.
set -eu
PATH="$(realpath "$1"):$PATH"
DOS_TEST_PROGRAM=$(realpath "$2")
export DOS_TEST_PROGRAM PYTHONDONTWRITEBYTECODE=1
cd "$(dirname "$0")/../../.."
top=$PWD work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

tests=$top/cluster-tests/python/package
case $3 in
bench) profile=release run="$tests/bench.py" ;;
git) profile=dev run="$tests/main.py" && export DOS_TEST_CHECKPOINTS=1000 ;;
*) profile=dev run="$tests/main.py" ;;
esac
install() { pip install --quiet --disable-pip-version-check --root-user-action ignore --target "$work/site" "$@"; }
if [ "$3" = git ]; then
	MATURIN_PEP517_ARGS="--profile $profile" install "git+file://$top#subdirectory=deploy/python"
else
	maturin build --quiet --profile $profile --manifest-path deploy/python/Cargo.toml --out "$work"
	install --no-index "$work"/dos_cluster-*-abi3-*.whl
fi

cd "$work"
export PYTHONPATH="$work/site:$top/cluster-tests/python"
python -m mypy.stubtest dos_cluster
# The servers have fixed ports, so they get a network of their own.
[ "$(id -u)" = 0 ] && as_root= || as_root=--map-root-user
unshare $as_root --net sh -ec 'ip link set lo up; exec python "$0"' "$run"
