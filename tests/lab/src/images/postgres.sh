#!/bin/sh
# Creates a database from the environment variables of the official image, and serves it.
set -e
PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
data=/var/lib/postgresql/data
# The server refuses to run as root.
run() { setpriv --reuid=999 --regid=999 --clear-groups "$@"; }
if [ ! -s $data/PG_VERSION ]; then
    mkdir -p $data
    printf %s "${POSTGRES_PASSWORD:?is to be set}" >$data.password
    chown -R 999:999 /var/lib/postgresql
    chmod 700 $data
    run initdb -D $data -U "${POSTGRES_USER:=postgres}" --pwfile=$data.password \
        --auth=scram-sha-256 --no-sync --locale=C --encoding=UTF8
    echo "host all all all scram-sha-256" >>$data/pg_hba.conf
    [ -z "$POSTGRES_DB" ] || echo "CREATE DATABASE \"$POSTGRES_DB\"" |
        run postgres --single -D $data postgres
fi
exec setpriv --reuid=999 --regid=999 --clear-groups postgres -D $data -c listen_addresses='*' \
    -c unix_socket_directories= -c fsync=off -c log_connections=on "$@"
