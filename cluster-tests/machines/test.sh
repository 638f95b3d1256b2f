#!/bin/bash
# test.sh DOS_CLUSTER STORY...: plays each story on new machines, which boot Debian with systemd and sshd. Their namespaces have no way
# out, and take all processes and mounts with them.
set -eu
program=$(realpath "$1")
shift
cd "$(dirname "$0")"
here=$PWD
skip() { echo "skipped: the stories on machines: needs $1" >&2 && exit; }
command -v apt-get >/dev/null || skip 'apt: it makes a clean Debian'
unshare --net --mount --pid --fork true 2>/dev/null || skip 'root: each machine has its own namespaces'
[ -c /dev/fuse ] || skip 'fuse: there is no /dev/fuse'
NO_RECOMMENDS=1 ../../.ci/packages systemd-nspawn=systemd-container ssh=openssh-client ip=iproute2 nft=nftables pgrep=procps python3=python3 curl=curl faketime=faketime

# The machines lack fuse3, but can install it without a network.
umask 022
clean=$(../clean-debian)
image=$clean-hosts
if [ ! -d "$image" ]; then
	rm -rf "$image.new"
	cp -a "$clean" "$image.new"
	cp /etc/resolv.conf /etc/hosts "$image.new/etc"
	printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$image.new/usr/sbin/policy-rc.d"
	DEBIAN_FRONTEND=noninteractive unshare --pid --fork --root "$image.new" --mount-proc sh -ec 'apt-get update
		apt-get install --yes --no-install-recommends gunicorn iproute2 openssh-server python3 python3-django sudo tcsh
		apt-get install --yes --download-only fuse3' >"$image.log" 2>&1 || { tail "$image.log" >&2; exit 1; }
	rm "$image.new"/{usr/sbin/policy-rc.d,etc/resolv.conf}
	mv "$image.new" "$image"
fi

# Each systemd manages the cgroups that it is started in, so the test gets its own, below the caller's.
cgroups=()
while IFS=: read -r _ controllers path; do
	case $controllers in
	name=systemd) top=/sys/fs/cgroup/systemd ;;
	'') top=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET) || continue ;;
	*) continue ;;
	esac
	cgroups+=("$top${path%/}/dos-test-$$")
done </proc/self/cgroup
work=$(mktemp -d)
clean_up() {
	for cgroup in "${cgroups[@]}"; do [ ! -d "$cgroup" ] || find "$cgroup" -depth -type d -exec rmdir {} +; done
	rm -rf "${work:?}/story"
}
trap 'clean_up; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
strip -o "$work/dos-cluster" "$program"

for story in "$@"; do
	mkdir "$work/story" && cd "$work/story"
	env -i PATH="$work:$PATH:/usr/sbin" HOME="$PWD" DOS_TEST_IMAGE="$image" DOS_TEST_CGROUPS="${cgroups[*]}" \
		DOS_TEST_RELEASED="${DOS_TEST_RELEASED:-}" DOS_TEST_PACKAGE="${DOS_TEST_PACKAGE:-}" DOS_TEST_SERVERS="${DOS_TEST_SERVERS:-}" \
		timeout --verbose --foreground --signal=KILL 15m unshare --net --pid --kill-child --mount-proc python3 -B "$here/story.py" "$story"
	cd "$here" && clean_up
done
