#!/bin/sh
# connect.sh SHA256 BYTES VERSION: runs as root on a machine, and becomes `dos-cluster ssh-helper` there. If the machine lacks that
# program, asks for it on stdin, and keeps it in a file without a name.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C
umask 022
cd / || exit
fail() { echo "$1" >&2 && exit 1; }
has_sum() { [ -x "$1" ] && [ "$(sha256sum <"$1")" = "$2  -" ]; }

if [ "$(/usr/bin/dos-cluster --version 2>/dev/null)" = "dos-cluster $3" ] && /usr/bin/dos-cluster help ssh-helper >/dev/null 2>&1; then
	exec /usr/bin/dos-cluster ssh-helper
fi
! has_sum /usr/local/bin/dos-cluster "$1" || exec /usr/local/bin/dos-cluster ssh-helper

# Some of these may be mounted with noexec.
copy=/proc/self/fd/3
for directory in /var/tmp /usr/local/bin /run; do
	file=$(mktemp -p $directory 2>/dev/null) || continue
	exec 3<"$file"
	rm "$file"
	chmod 700 $copy && [ -x $copy ] && break
done
printf '\ndos-cluster: upload\n'
head -c "$2" >$copy && has_sum $copy "$1" || fail "this program cannot be copied to $directory"
$copy --version >/dev/null || fail "this program does not run there ($(uname -sm)); use the program from the release's archive (make dist), which needs only amd64 and glibc 2.28, or build it there"
exec $copy ssh-helper
