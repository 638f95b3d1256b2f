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

# derive BASE IMAGE SCRIPT [CONDA_PACKAGE...]: makes an image once. Each package of conda-forge is one static program of its name.
derive() {
	local base=$1 image=$2 script=$3 package
	shift 3
	[ ! -d "$image" ] || return 0
	rm -rf "$image.new"
	cp -a "$base" "$image.new"
	cp /etc/resolv.conf /etc/hosts "$image.new/etc"
	printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$image.new/usr/sbin/policy-rc.d"
	DEBIAN_FRONTEND=noninteractive unshare --pid --fork --root "$image.new" --mount-proc sh -ec "apt-get update; $script" >"$image.log" 2>&1 ||
		{ tail "$image.log" >&2; exit 1; }
	[ $# = 0 ] || micromamba create --quiet --yes --prefix "$image.new/conda" --channel conda-forge "$@"
	for package in "$@"; do install "$image.new/conda/bin/${package%=*}" "$image.new/usr/local/bin"; done
	rm -rf "$image.new"/{conda,usr/sbin/policy-rc.d,etc/resolv.conf}
	mv "$image.new" "$image"
}

# The machines lack fuse3, but can install it without a network.
umask 022
clean=$(../clean-debian)
derive "$clean" "$clean-hosts" 'apt-get install --yes --no-install-recommends gunicorn iproute2 openssh-server python3 python3-django sudo tcsh
	apt-get install --yes --download-only fuse3'

# Debian 12 has only version 1 of Compose, and a Caddy without the PROXY protocol. From Debian 13 on, Docker's client is a package of its own.
derive_for_recipes() {
	derive "$clean-hosts" "$clean-recipes" 'apt-get install --yes --no-install-recommends \
			curl docker.io $(apt-cache pkgnames docker-cli) fuse3 keepalived openssl pebble postgresql
		systemctl disable containerd docker docker.socket keepalived postgresql' caddy=2.11 docker-compose=5.5
}

# Each systemd manages the cgroups that it is started in, so the test gets its own, below the caller's. Docker needs that of devices.
cgroups=()
while IFS=: read -r _ controllers path; do
	case $controllers in
	name=systemd | devices) top=/sys/fs/cgroup/${controllers#name=} ;;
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

failed=
for story in "$@"; do
	image=$clean-hosts
	if [[ $story = recipe_* ]]; then
		command -v micromamba >/dev/null || { echo "skipped: $story: needs micromamba: it installs Caddy and Compose" >&2 && continue; }
		derive_for_recipes
		image=$clean-recipes
	elif [ "$story" = no_compiler ]; then
		image=$clean-newcomer
		derive "$clean-hosts" "$image" 'apt-get install --yes --no-install-recommends python3-venv sqlite3'
	fi
	mkdir "$work/story" && cd "$work/story"
	env -i PATH="$work:$PATH:/usr/sbin" HOME="$PWD" PYTHONPATH="$here/../python" DOS_TEST_IMAGE="$image" DOS_TEST_CGROUPS="${cgroups[*]}" \
		DOS_TEST_RELEASED="${DOS_TEST_RELEASED:-}" DOS_TEST_PACKAGE="${DOS_TEST_PACKAGE:-}" DOS_TEST_SERVERS="${DOS_TEST_SERVERS:-}" \
		DOS_TEST_DIST="${DOS_TEST_DIST:-}" \
		timeout --verbose --foreground --signal=KILL 15m unshare --net --pid --kill-child --mount-proc python3 -B "$here/story.py" "$story" ||
		failed="$failed $story"
	cd "$here" && clean_up
done
[ -z "$failed" ] || { echo "these stories have failed:$failed" >&2 && exit 1; }
