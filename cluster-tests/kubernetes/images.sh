#!/bin/bash
# images.sh OUT PROGRAM...: builds the images that the nodes get, as archives in OUT, without a registry. $DOS_TEST_NODES has busybox,
# and keeps the layers that do not change.
set -euo pipefail
out=$1
shift
top=$(realpath "$(dirname "$0")/../..")
buildah() { command buildah --root "$DOS_TEST_NODES/layers" --runroot "$out/run" --storage-driver overlay --log-level error "$@"; }
has() { buildah inspect --type image "$1" >/dev/null 2>&1; }

# from_directory DIR NAME [CONFIG...]
from_directory() {
	local container
	container=$(buildah from scratch)
	buildah add --quiet "$container" "$1" /
	buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "${@:3}" "$container"
	buildah commit --quiet --rm "$container" "$2" >/dev/null
}

# What an earlier version of this script has made is not used.
cmp -s "$0" "$DOS_TEST_NODES/layers/made-by" || { rm -rf "$DOS_TEST_NODES/layers"; install -D "$0" "$DOS_TEST_NODES/layers/made-by"; }

if ! has localhost/debian; then
	cp -a "$("$top/cluster-tests/clean-debian")" "$out/debian"
	rm -rf "$out"/debian/{var/cache/apt/archives/*.deb,var/lib/apt/lists/*,usr/share/{doc,locale,man}}
	# The group 999 is systemd's there, which Debian's images do not have.
	sed -i '/^[^:]*:[^:]*:999:/d' "$out"/debian/etc/{group,passwd}
	from_directory "$out/debian" localhost/debian
fi

# The pause image, the example's busybox and the tests' databases are one image, made of this machine's programs.
if ! has localhost/programs; then
	root=$out/programs postgres=$(ls -d /usr/lib/postgresql/* | tail -n 1)
	mkdir -p "$root"/{bin,etc} && mkdir -m 1777 "$root/tmp"
	busybox=$(find "$DOS_TEST_NODES/debian" -name busybox -type f -executable | head -n 1)
	cp "$busybox" "$root/bin"
	for name in $("$busybox" --list | grep -vx busybox); do ln -s busybox "$root/bin/$name"; done
	files=(/usr/bin/sqlite3 "$postgres"/bin/{postgres,initdb} "$postgres"/lib/{plpgsql,dict_snowball,amcheck}.so)
	mapfile -t libraries < <(ldd "${files[@]}" | grep -o '/[^ :]* ' | tr -d ' ' | sort -u)
	cp -rL --parents "${files[@]}" "${libraries[@]}" /usr/share/{postgresql,zoneinfo/UTC} "$root"
	ln -s "$postgres"/bin/{postgres,initdb} "$root/bin"
	echo 'app:x:1000:1000::/tmp:/bin/sh' >"$root/etc/passwd"
	from_directory "$root" localhost/programs --cmd 'sleep 1000d'
fi

mkdir -p "$out/built/programs"
for program in "$@"; do strip -o "$out/built/programs/$(basename "$program")" "$program"; done
# The first step installs packages, and is kept.
buildah build --quiet --layers --isolation chroot --file "$top/deploy/Containerfile" --tag localhost/dos-cluster \
	--build-arg BASE_IMAGE=localhost/debian --build-context build="$out/built" "$out/built" >"$out/build.log" 2>&1 ||
	{ cat "$out/build.log" >&2; exit 1; }
buildah rmi --prune >/dev/null

image=$(sed -n 's/ *newName: //p' "$top/deploy/kubernetes/kustomization.yaml"):$(sed -n 's/ *newTag: //p' "$top/deploy/kubernetes/kustomization.yaml")
buildah push --quiet localhost/dos-cluster "docker-archive:$out/dos-cluster.tar:$image"
buildah push --quiet localhost/programs "docker-archive:$out/programs.tar:$(sed -n 's/ *image: //p' "$top/deploy/kubernetes/csi/example.yaml")"
rm -rf "$out"/{debian,programs,built}
