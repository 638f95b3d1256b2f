#!/bin/sh
# The entrypoint of the database. Like those of public images, it starts as root and gives its volume to another user.
set -eu
export PGDATA=/var/lib/postgresql/data
if [ "$(id -u)" = 0 ]; then
	chown -R postgres: $PGDATA
	exec setpriv --reuid postgres --regid postgres --clear-groups "$0"
fi
if [ ! -e $PGDATA/PG_VERSION ]; then
	initdb --auth trust --no-sync >/dev/null
	echo 'host all all samenet trust' >>$PGDATA/pg_hba.conf
	echo 'CREATE TABLE orders(id text)' | postgres --single postgres
fi
exec postgres -h '*' -k ''
