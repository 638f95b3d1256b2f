#!/bin/bash
# Starts Docker on a machine of a story, and makes the images shop-web and shop-db from that machine's own programs.
set -euo pipefail

# systemd-nspawn shows the controllers of cgroups of version 1 read-only. Only that of devices is this machine's own.
cat >/etc/systemd/system/docker-cgroups.service <<'END'
[Unit]
Before=containerd.service docker.service
ConditionPathExists=/sys/fs/cgroup/devices
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mount -o remount,bind,rw /sys/fs/cgroup/devices
ExecStart=sh -c 'findmnt -ln -t cgroup -o TARGET | grep -v -e devices -e systemd | xargs umount'
[Install]
RequiredBy=containerd.service docker.service
END
# The root is an overlay, which cannot carry Docker's.
echo '{"data-root": "/srv/docker"}' | install -D -m 644 /dev/stdin /etc/docker/daemon.json
systemctl enable --quiet --now docker-cgroups docker.socket docker

postgres=$(echo /usr/lib/postgresql/*)
programs=(/bin/{sh,chown,id,setpriv} /usr/bin/{locale,python3} "$postgres"/bin/{initdb,postgres,psql} "$postgres"/lib/{dict_snowball,plpgsql}.so)
{
	printf '%s\n' "${programs[@]}" /etc/{passwd,group} /usr/lib/python3.* /usr/share/{postgresql,zoneinfo/UTC} /opt/stack
	ldd "${programs[@]}" | grep -oP '/\S+(?= \()'
} | sort -u | cut -c2- | tar -C / --create --dereference --files-from - --file /srv/image.tar
docker import --change "ENV PATH=$postgres/bin:/usr/bin:/bin" --change 'CMD ["python3", "/opt/stack/web.py"]' /srv/image.tar shop-web
docker import --change "ENV PATH=$postgres/bin:/usr/bin:/bin" --change 'CMD ["/opt/stack/db.sh"]' /srv/image.tar shop-db
