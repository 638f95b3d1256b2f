#!/bin/sh
# debian.sh PROGRAM|PACKAGE: has the package, or one made of the program, installed, upgraded, removed and purged in a clean Debian that is
# booted for it, by debian-inside.sh, without a network. What is booted is a copy, which is gone at the end.
set -eu
given=$(realpath "$1")
cd "$(dirname "$0")/../.."
skip() { echo "skipped: the Debian package: needs $1" >&2 && exit; }
command -v apt-get >/dev/null || skip 'apt: it makes a clean Debian'
unshare --net --mount --pid --fork true 2>/dev/null || skip 'root: it boots a clean Debian'
.ci/packages dpkg-shlibdeps=dpkg-dev lintian=lintian systemd-nspawn=systemd-container fusermount3=fuse3 ip=iproute2

results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT
trap 'exit 130' INT TERM
case "$given" in
*.deb) cp "$given" "$results" ;;
*) .ci/deb "$given" "$results" --fast ;;
esac
package=$(echo "$results"/*.deb)
lintian --allow-root --fail-on error "$package"

clean=$(cluster-tests/clean-debian)

cat >"$results/install-test.service" <<'UNIT'
[Unit]
SuccessAction=exit
FailureAction=exit
[Service]
Type=exec
ExecStart=/bin/sh /test/debian-inside.sh
StandardOutput=append:/results/log
StandardError=inherit
TimeoutStopSec=5
UNIT
cp cluster-tests/s3-server "$results"
set --
[ ! -x "${DOS_TEST_SERVERS:-}/weed" ] || set -- --bind-ro="$DOS_TEST_SERVERS:/servers"
[ ! -c /dev/fuse ] || cp "$(command -v fusermount3)" "$results"
# With an address other than loopback, the example unit connects from there. The bridge leads nowhere.
network='ip link set lo up; ip link add eth0 up type bridge; ip address add 192.0.2.1/32 dev eth0; exec "$@"'
exit=0
timeout --kill-after=30 300 unshare --net sh -ec "$network" sh \
	systemd-nspawn "$@" --quiet --settings=no --directory="$clean" --ephemeral --boot --register=no --keep-unit \
	--resolv-conf=off --timezone=off --bind="$results:/results" --bind-ro="$PWD/cluster-tests/install:/test" --bind-ro="$PWD/deploy:/deploy" \
	--bind-ro="$package:/dos-cluster.deb" --bind-ro="$results/install-test.service:/etc/systemd/system/install-test.service" \
	systemd.wants=install-test.service </dev/null >"$results/console" 2>&1 || exit=$?
cat "$results/log" 2>/dev/null || tail -n 50 "$results/console"
[ $exit -eq 0 ] || { echo "the package does not do what it should (exit code $exit)" >&2; exit 1; }
