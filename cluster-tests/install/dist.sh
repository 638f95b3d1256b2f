#!/bin/sh
# dist.sh TOOLCHAIN DIR: checks what `make dist` has made in DIR, and uses it on machines that have neither Rust nor a compiler.
set -eu
toolchain=$1 dist=$(realpath "$2")
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
fail() { echo "FAILED: $*" >&2 && exit 1; }

(cd "$dist" && sha256sum --check --strict SHA256SUMS)
[ "$(wc -l <"$dist/SHA256SUMS")" = 3 ] || fail 'there are not three checksums'
# As in the /usr/local of some systems.
mkdir -m 2775 "$work/bin" "$work/man" "$work/share"
ln -s ../man "$work/share/man"
tar --extract --file "$dist"/*.tar.gz --strip-components=1 --directory "$work"
[ -f "$work/man/man1/dos-cluster.1.gz" ] && [ "$(stat -c %a "$work/bin")" = 2775 ] || fail 'the archive has changed existing folders'
python3 -m zipfile --extract "$dist"/*-manylinux_2_28_x86_64.whl "$work/wheel"
dpkg-deb --extract "$dist"/*.deb "$work/package"
zgrep -q '^=== librocksdb-sys-' "$work/share/doc/dos-cluster/licenses.gz" || fail 'the archive lacks the licenses'
grep -q '^=== pyo3-' "$work"/wheel/*.dist-info/licenses/LICENSES || fail 'the wheel lacks the licenses'

# Red Hat 8 and Debian 10 have glibc 2.28, and the libgcc of GCC 8, whose newest symbols are those of GCC 7.
for file in "$work/bin/dos-cluster" "$work/package/usr/bin/dos-cluster" "$work"/wheel/dos_cluster/*.so; do
	for allowed in GLIBC_2.28 GCC_7.0.0; do
		newest=$(readelf --version-info --wide "$file" | grep -o "Name: ${allowed%_*}_[^ ]*" | cut -d ' ' -f 2 | sort -V | tail -n 1)
		echo "${file#"$work"/} needs $newest"
		[ -n "$newest" ] && printf '%s\n' "$newest" "$allowed" | sort -VC || fail "that is newer than $allowed"
	done
	if readelf --dynamic "$file" | grep -E 'NEEDED|RPATH|RUNPATH' | grep -vE '\[(lib(c|m|dl|rt|util|pthread|gcc_s)|ld-linux-x86-64)\.so'; then
		fail "$file needs more than glibc and libgcc"
	fi
done
dpkg-deb --field "$dist"/*.deb Depends | grep -F 'libc6 (>= 2.28)' || fail 'the package asks for another glibc'

if unshare --net --mount --pid --fork true 2>/dev/null; then
	echo 'the demo, in a root directory that has glibc 2.28 and the archive'
	mkdir "$work/lib64" "$work/proc" "$work/dev" "$work/tmp"
	cp -L "$toolchain"/x86_64-conda-linux-gnu/sysroot/lib64/*.so.* "$toolchain/lib/libgcc_s.so.1" "$work/lib64"
	# shellcheck disable=SC2016 # the inner shell expands it
	unshare --net --mount --pid --fork --kill-child sh -ec \
		'ip link set lo up; mount -t proc proc "$0/proc"; mount --rbind /dev "$0/dev"; exec env -u TMPDIR chroot "$0" /bin/dos-cluster demo' "$work"
else
	echo 'skipped: the demo on glibc 2.28: needs root: it changes the root directory' >&2
fi

cluster-tests/install/debian.sh "$dist"/*.deb
DOS_TEST_DIST=$dist cluster-tests/machines/test.sh "$work/bin/dos-cluster" no_compiler first_weeks
