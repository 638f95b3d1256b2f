#!/bin/sh
# test.sh BIN PROGRAM: lints and runs story.py with the python in BIN and the servers in $DOS_TEST_SERVERS. Its namespaces have no way
# out, and take all processes and mounts with them.
set -eu
program=$(realpath "$2")
PATH="$(realpath "$1"):$(dirname "$program"):$DOS_TEST_SERVERS:$PATH"
cd "$(dirname "$0")"
here=$PWD
ruff format --no-cache --check .
ruff check --no-cache .
mypy --strict --no-incremental --cache-dir=/dev/null .
if [ ! -x "$DOS_TEST_SERVERS/kube-apiserver" ] || ! unshare --net --mount true 2>/dev/null; then
	echo 'skipped: kubernetes-test, which needs root, and micromamba to install its servers' >&2
	exit
fi
../../.ci/packages ip=iproute2 openssl=openssl

work=$(mktemp -d)
trap 'rm -rf "$work" /tmp/seaweedfs-*-grpc-900[1357].sock' EXIT
trap 'exit 130' INT TERM
cd "$work"
umask 022
env -i PATH="$PATH" HOME="$work" DOS_TEST_SERVERS="$DOS_TEST_SERVERS" \
	unshare --net --pid --kill-child --mount-proc python -B "$here/story.py" "$program" || { tail -n 15 ./*.log; exit 1; }
