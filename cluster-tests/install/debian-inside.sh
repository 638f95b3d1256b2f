#!/bin/sh
# Runs inside the Debian that debian.sh boots: what somebody does there who knows apt and systemctl, and what that must come to.
set -eu
export HOME=/root LC_ALL=C.UTF-8
cd /root

step() { echo "== $*"; }
check() { # WHAT COMMAND...
	what=$1
	shift
	"$@" >/tmp/said 2>&1 && return
	echo "FAILED: $what: $*"
	cat /tmp/said
	systemctl status --no-pager --full --lines 0 dos-cluster || true
	journalctl --no-pager --unit 'dos-cluster*' | tail -n 40
	exit 1
}
apt() { check "apt-get $1 asks nothing and succeeds" apt-get -o Dpkg::Use-Pty=0 --no-install-recommends "$@" --yes; }
is() { [ "$1" = "$2" ] || { echo "$1 is not $2"; return 1; }; }
is_other() { [ "$1" != "$2" ]; }
has() { case "$1" in *"$2"*) ;; *) echo "no $2 in: $1"; return 1 ;; esac }
of_unit() { systemctl show --value --property "$1" dos-cluster; }
until_true() { # within 20 s
	for _ in $(seq 200); do
		"$@" >/dev/null 2>&1 && return
		sleep 0.1
	done
	"$@"
}
status_has() { has "$(of_unit StatusText)" "$1"; }
journal_has() { journalctl --no-pager --unit 'dos-cluster*' | grep "$1"; }
leader() { dos-cluster status --output json | sed -n 's/.*"leader": "\(.*\)".*/\1/p'; }
leads() { is "$(leader)" "$1"; }
other_leads() { leader | grep --invert-match "^$1\$" | grep .; }
holds_kept() { dos-cluster journal read install/test/journal | cmp - /tmp/kept; }
listens_on_loopback_only() { ! awk '$4 == "0A" && $2 !~ /^0100007F/ && $2 !~ /^0+1000000:/' /proc/net/tcp /proc/net/tcp6 | grep .; }

if [ -d /servers ]; then
	mkdir s3
	DOS_TEST_SERVERS=/servers /results/s3-server s3 127.0.0.1 9000 2>s3.log &
	s3=$!
fi

step 'a fresh install starts, and waits'
apt install /dos-cluster.deb
check 'the service is up' systemctl is-active dos-cluster
check 'it starts with the machine' systemctl is-enabled dos-cluster
check 'its status says what it waits for' has "$(of_unit StatusText)" 'waiting for `dos-cluster init`'
check 'it is no root' is "$(stat --format %U "/proc/$(of_unit MainPID)")" dos-cluster
check 'only this machine reaches it' listens_on_loopback_only
check 'its data are its own' is "$(stat --format '%U %a' /var/lib/dos-cluster)" 'dos-cluster 700'
check 'it has a version' has "$(dos-cluster --version)" "dos-cluster $(dpkg-query --show --showformat '${Version}' dos-cluster | sed 's/-.*//')"
for file in man/man1/dos-cluster.1.gz man/man1/dos-cluster-journal-append.1.gz bash-completion/completions/dos-cluster \
	zsh/vendor-completions/_dos-cluster fish/vendor_completions.d/dos-cluster.fish doc/dos-cluster/copyright; do
	check "there is $file" test -s "/usr/share/$file"
done

step 'it forms a cluster with two others, and leads it'
for port in 743 744; do
	# Without TLS, a server admits the service's user only as a member of its group.
	setpriv --regid dos-cluster --clear-groups dos-cluster serve --data-dir "/root/$port" --listen "127.0.0.1:${port}0" --peer-listen "127.0.0.1:${port}1" \
		--http-listen "127.0.0.1:${port}2" --legacy-listen off 2>"/root/$port.log" &
done
export DOS_CLUSTER_ENDPOINTS=127.0.0.1:7420,127.0.0.1:7430,127.0.0.1:7440
check 'the others wait' until_true grep waiting /root/743.log
check 'the others wait' until_true grep waiting /root/744.log
check 'a cluster is formed' dos-cluster init --nodes "$DOS_CLUSTER_ENDPOINTS"
check 'the service says that it runs' until_true status_has running
echo 'kept' >/tmp/kept
check 'it takes what it is given' dos-cluster journal append install/test/journal /tmp/kept
check 'the service can be made the leader' until_true dos-cluster leader transfer n1
check 'the service leads' until_true leads n1

step 'an upgrade keeps the configuration and the data, and hands leadership over'
echo 'request_timeout = "11s"' >>/etc/dos-cluster.toml
dpkg-deb --raw-extract /dos-cluster.deb /tmp/next
sed -i 's/^Version: .*/&+next/' /tmp/next/DEBIAN/control
dpkg-deb --root-owner-group -Znone --build /tmp/next /tmp/next.deb >/dev/null
before=$(of_unit MainPID)
apt install /tmp/next.deb
check 'the service is up' systemctl is-active dos-cluster
check 'it is the new one that runs' is_other "$before" "$(of_unit MainPID)"
check 'leadership was handed over' journal_has 'handed over leadership'
check 'somebody else leads' until_true other_leads n1
check 'the configuration is as it was changed' grep -q '^request_timeout = "11s"' /etc/dos-cluster.toml
check 'the data are there' until_true holds_kept

step 'removed, it leaves configuration and data, with which it goes on when it is installed again'
apt remove dos-cluster
check 'the service is down' is "$(systemctl is-active dos-cluster)" inactive
check 'the configuration is there' test -s /etc/dos-cluster.toml
check 'the data are there' test -s /var/lib/dos-cluster/IDENTITY
apt install /dos-cluster.deb
check 'the service runs again' until_true status_has 'running as n1'

step 'it takes its certificate as the manual says'
cd /root
check 'there are certificates' dos-cluster certs create --dir certs n1.example
cp -rp certs/n1.example .
install -D -o dos-cluster -m 600 -t /etc/dos-cluster/certs n1.example/*
sed -i 's/^# certs = /certs = /' /etc/dos-cluster.toml
check 'the service restarts' systemctl restart dos-cluster
check 'it answers the admin' dos-cluster --endpoints 127.0.0.1:7420 --identity certs/admin.pem member list
cd "$OLDPWD"

step 'purged, it keeps the data, with which it goes on when it is installed again'
apt purge dos-cluster
check 'it says where the data is' has "$(cat /tmp/said)" 'is kept in /var/lib/dos-cluster'
apt install /dos-cluster.deb
check 'the service runs again' until_true status_has 'running as n1'

step 'purged without data, it leaves nothing'
apt remove dos-cluster
rm -r /var/lib/dos-cluster
apt install /dos-cluster.deb
check 'the service waits' until_true status_has waiting
apt purge dos-cluster
for path in /etc/dos-cluster.toml /var/lib/dos-cluster /usr/share/doc/dos-cluster /etc/systemd/system/multi-user.target.wants/dos-cluster.service; do
	check "$path is gone" test ! -e "$path"
done

step 'by hand it goes as the head of the unit says, with a disk for the data too'
mkdir /var/lib/dos-cluster
mount -t tmpfs disk /var/lib/dos-cluster
cp /tmp/next/usr/bin/dos-cluster .
ln -s /deploy deploy
sed -n 's/^#   //p' deploy/dos-cluster.service >/tmp/by-hand
check 'the lines do' sh -ex /tmp/by-hand
check 'the service waits' until_true status_has waiting
check 'it is the program that was put there' is "$(readlink "/proc/$(of_unit MainPID)/exe")" /usr/local/bin/dos-cluster
hash -r # The shell remembers where the package had the program.
check 'its data are on the disk' mountpoint /var/lib/dos-cluster
check 'its data are its own' is "$(stat --format '%U %a' /var/lib/dos-cluster)" 'dos-cluster 700'
check 'its data are there' test -e /var/lib/dos-cluster/LOCK

step 'a secured node, for the other units'
rm -rf certs
check 'there are certificates' dos-cluster certs create --dir certs localhost
check 'there is a key' dos-cluster backup keygen archive.key
export AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=secret
dos-cluster serve --data-dir /root/secured --certs certs/localhost --listen 127.0.0.1:7450 --peer-listen 127.0.0.1:7451 \
	--http-listen 127.0.0.1:7452 --archive s3://backups/archive --archive-key-file archive.key --archive-every 1s 2>/root/secured.log &
export DOS_CLUSTER_ENDPOINTS=127.0.0.1:7450 DOS_CLUSTER_IDENTITY=certs/admin.pem
check 'a cluster is formed' until_true dos-cluster init
check 'it has a worker' dos-cluster journal append install/test/journal /tmp/kept

if [ -e /results/fusermount3 ] && { [ -c /dev/fuse ] || mknod -m 666 /dev/fuse c 10 229; } && true </dev/fuse; then
	step 'the example unit runs a program as a user, which goes on after a kill and after the loss of its directory'
	install -m 4755 /results/fusermount3 /usr/bin
	useradd --system shop
	check 'there is a writer' dos-cluster certs issue --dir certs --role writer --job shop --worker db --out db.pem
	install -D -o shop -m 600 -t /etc/shop db.pem
	echo 'cd /var/lib/shop/data; echo >>starts; sync starts; wc -l starts; exec sleep 1h' >/etc/shop/app
	sed "s/n1.example.*/$DOS_CLUSTER_ENDPOINTS/; s|python3 .*|sh -e /etc/shop/app|" deploy/dos-cluster-run.service >/etc/systemd/system/dos-cluster-run.service
	check 'it starts' systemctl start dos-cluster-run
	check 'the program runs' until_true journal_has ' 1 starts'
	kill -9 "$(systemctl show --value --property MainPID dos-cluster-run)"
	check 'it runs again' until_true journal_has ' 2 starts'
	systemctl stop dos-cluster-run
	check 'it stops cleanly' is "$(systemctl show --value --property Result dos-cluster-run)" success
	rm -r /var/lib/shop
	check 'it starts without its files' systemctl start dos-cluster-run
	check 'it has them' until_true journal_has ' 3 starts'
	systemctl stop dos-cluster-run
else
	echo 'skipped: the unit for `run`: needs fuse: there is no /dev/fuse'
fi

[ -d /servers ] || { echo 'skipped: the backup timer: needs micromamba: there is no S3 server' && exit; }
step 'the timer for backups is installed as its service says, and that backs up a secured node'
check 'an upload makes the bucket' until_true dos-cluster backup create s3://backups/first --no-encryption
sed -n 's/^#   //p' deploy/dos-cluster-backup.service >/tmp/by-hand
check 'the lines do' sh -ex /tmp/by-hand
check 'the timer waits' systemctl is-active dos-cluster-backup.timer
printf '%s\n' "DOS_CLUSTER_ENDPOINTS=$DOS_CLUSTER_ENDPOINTS" AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ACCESS_KEY_ID=test \
	AWS_SECRET_ACCESS_KEY=secret >>/etc/dos-cluster-backup.env
check 'the service succeeds' systemctl start dos-cluster-backup
check 'it has restored and pruned' until_true journal_has 'keep: .*newest restored'

step 'the timer for the archive is installed as its service says, and that prunes with its own keys'
sed -n 's/^#   //p' deploy/dos-cluster-prune.service >/tmp/by-hand
check 'the lines do' sh -ex /tmp/by-hand
check 'the timer waits' systemctl is-active dos-cluster-prune.timer
env | grep ^AWS_ >>/etc/dos-cluster-prune.env
if [ -d /var/lib/shop ]; then
	check 'the worker is archived' until_true sh -c 'dos-cluster backup list s3://backups/archive --key-file archive.key | grep shop/db'
	check 'the service succeeds' systemctl start dos-cluster-prune
	check 'it has pruned' until_true journal_has 'KEEPS ALL FROM'
fi
kill -9 "$s3"
