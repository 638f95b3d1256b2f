#!/bin/bash
# test.sh DOS_CLUSTER [ARGUMENT...]: runs main.py in namespaces that have only a loopback network,
# and that take all processes and mounts with them.
set -eu
program=$(realpath "$1")
shift
here=$(realpath "$(dirname "$0")")
skip() { echo "skipped: power cuts: needs $1" >&2 && exit; }
unshare --net --mount --pid --fork true 2>/dev/null || skip 'root: it mounts disks'
[ -c /dev/fuse ] || skip 'fuse: there is no /dev/fuse'
"$here/../../.ci/packages" ip=iproute2 mkfs.ext4=e2fsprogs python3=python3

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cp "$program" dos-cluster
cc -shared -fPIC -o steps.so "$here/steps.c"
env -i PATH="$work:$PATH:/usr/sbin" HOME="$work" PYTHONPATH="$here/../python" ${PLANTED_BUG:+"PLANTED_BUG=$PLANTED_BUG"} \
	unshare --net --pid --kill-child --mount-proc python3 -B "$here/main.py" "$@"
