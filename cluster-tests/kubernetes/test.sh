#!/bin/bash
# test.sh BIN DOS_CLUSTER DOS_CSI STORY...: runs each story, with the python in BIN, on a new Kubernetes cluster. Its
# namespaces have no way out, and take all processes and mounts with them. The logs of a story that fails are kept.
set -eu
programs=("$(realpath "$2")" "$(realpath "$3")")
tools=$(realpath "$1"):$(dirname "${programs[0]}"):$DOS_TEST_SERVERS:$DOS_TEST_NODES/conda/bin
PATH="$tools$(printf ":$DOS_TEST_NODES/debian/%s" bin usr/bin usr/sbin):$PATH:/usr/sbin"
shift 3
cd "$(dirname "$0")"
here=$PWD
skip() { echo "skipped: the stories on Kubernetes: needs $1" >&2 && exit; }
unshare --net --mount true 2>/dev/null || skip 'root: each node has its own namespaces'
[ -w /sys/fs/cgroup/memory ] || skip 'cgroups-v1: the nodes are set up for no others'
[ -x "$DOS_TEST_NODES/conda/bin/kubelet" ] || skip 'micromamba: there is no kubelet'
NO_RECOMMENDS=1 ../../.ci/packages buildah=buildah ip=iproute2 iptables=iptables openssl=openssl
[[ " $* " != *" containers "* ]] || NO_RECOMMENDS=1 ../../.ci/packages podman=podman podman-compose=podman-compose \
	/usr/lib/podman/netavark=netavark /usr/lib/podman/aardvark-dns=aardvark-dns

# A kubelet manages all below the cgroups that it takes for the roots, so the test gets its own, below the caller's.
cgroups=()
while IFS=: read -r _ controllers path; do
	[ -z "$controllers" ] || cgroups+=("/sys/fs/cgroup/${controllers#name=}${path%/}/dos-test-$$")
done </proc/self/cgroup
remove_cgroups() {
	for cgroup in "${cgroups[@]}"; do [ ! -d "$cgroup" ] || find "$cgroup" -depth -type d -exec rmdir {} + || return; done
}
umask 022
work=$(mktemp -d)
trap 'remove_cgroups; rm -rf "$work" /tmp/seaweedfs-*-grpc-900[1357].sock' EXIT
trap 'exit 130' INT TERM
mkdir "$work/images"
./images.sh "$work/images" "${programs[@]}"

for story in "$@"; do
	mkdir "$work/$story" && cd "$work/$story" && ln -s ../images "$here/../../deploy" .
	env -i PATH="$PATH" HOME="$PWD" PYTHONPATH="$here/../python" DOS_TEST_SERVERS="$DOS_TEST_SERVERS" DOS_TEST_NODES="$DOS_TEST_NODES" \
		DOS_TEST_ROUNDS="${DOS_TEST_ROUNDS:-1}" DOS_TEST_CGROUPS="${cgroups[*]}" \
		timeout --verbose --foreground --signal=KILL $((15 * ${DOS_TEST_ROUNDS:-1}))m \
		unshare --net --pid --kill-child --mount-proc python -B "$here/story.py" "$story" || {
		logs=$(mktemp -d)
		find . -name '*.log' -not -path './*/lib/*' -type f -exec cp --parents -t "$logs" {} +
		echo "the story $story has failed; its logs are in $logs" >&2
		exit 1
	}
	remove_cgroups
	rm -rf "${work:?}/$story"
done
