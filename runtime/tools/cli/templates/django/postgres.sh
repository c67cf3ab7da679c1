#!/bin/sh
# Runs a PostgreSQL server for development, whose role `app` needs no password: postgres.sh DIRECTORY PORT
# Only your account can connect, through a socket: psql --host /tmp --port PORT app app
set -eu
export PGDATA="$1/postgres" LC_ALL=C

# Debian keeps the server outside the PATH.
server=$(command -v postgres || ls /usr/lib/postgresql/*/bin/postgres 2>/dev/null | tail -n 1)
if [ -z "$server" ]; then
    echo "error: this project needs the PostgreSQL server: apt install postgresql, or brew install postgresql" >&2
    exit 1
fi
bin=$(dirname "$(realpath "$server")")

# PostgreSQL refuses to run as root, which is the only user in many containers. It then runs as `nobody`, but keeps
# root's access to files, because its directory is inside one that only root can enter.
if [ "$(id -u)" = 0 ]; then
    exec setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups --pdeathsig keep \
        --securebits +no_setuid_fixup --inh-caps +dac_override --ambient-caps +dac_override sh "$0" "$@"
fi

if [ ! -d "$PGDATA" ]; then
    rm -rf "$PGDATA.new"
    "$bin/initdb" --pgdata "$PGDATA.new" --username postgres --auth-local trust --auth-host reject \
        --encoding UTF8 --no-sync
    # A superuser could read and write files, so none can log in.
    "$bin/postgres" --single -D "$PGDATA.new" -c exit_on_error=on postgres <<SQL
create role app login createdb;
create database app owner app;
alter role postgres nologin;
SQL
    mv "$PGDATA.new" "$PGDATA"
fi

# In a container without an init process, a killed server stays a zombie, which PostgreSQL mistakes for a running server.
lock=$PGDATA/postmaster.pid
if [ -f "$lock" ] && grep -qs '^State:.*zombie' "/proc/$(head -n 1 "$lock")/status"; then
    rm -f "$lock" "/tmp/.s.PGSQL.$2.lock"
fi

# The TCP port admits nobody, but it shows `tidings up` that the port's number is taken.
exec "$bin/postgres" -p "$2" -c listen_addresses=127.0.0.1 \
    -c unix_socket_directories=/tmp -c unix_socket_permissions=0700
