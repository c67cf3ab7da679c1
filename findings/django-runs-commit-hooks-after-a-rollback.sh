#!/usr/bin/env bash
# Django 5.2.20 with psycopg 3.3.11: `on_commit` hooks run for a transaction that PostgreSQL has rolled back.
#
# If code catches the error of a raw statement inside `atomic`, Django does not mark the block, as it does for `save`.
# PostgreSQL answers the COMMIT with ROLLBACK, which the driver takes for a success. So a hook announces a row that does
# not exist, with any broker. An outbox is not affected, because its row is rolled back too. It needs `postgres`. Seen:
#
#   hooks: ['order placed']; rows: 0
set -euo pipefail
work=$(mktemp -d -p /tmp) && data=$(mktemp -d -p /tmp)
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
"$(dirname "$0")/../tests/postgres/serve" postgres "$data" "$port" 2>/dev/null &
server=$!
trap 'kill -QUIT $server; wait; rm -rf "$work" "$data"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --no-warn-conflicts --no-compile --target "$work" \
    django==5.2.20 'psycopg[binary]==3.3.11'
timeout 60 sh -c "until pg_isready --quiet --host 127.0.0.1 --port $port; do sleep 0.1; done"

PGHOST=127.0.0.1 PGPORT=$port PGUSER=postgres PYTHONPATH=$work python3 - <<'PYTHON'
from contextlib import suppress

import django
from django.conf import settings
from django.db import DatabaseError, connection, transaction

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}})
django.setup()
cursor, hooks = connection.cursor(), []
cursor.execute("create table orders (id int)")
with transaction.atomic():
    cursor.execute("insert into orders values (7)")
    transaction.on_commit(lambda: hooks.append("order placed"))
    with suppress(DatabaseError):
        cursor.execute("select 1 / 0")
cursor.execute("select count(*) from orders")
[n_rows] = cursor.fetchone()
print(f"hooks: {hooks}; rows: {n_rows}")
assert hooks and n_rows == 0, "the behaviour has changed"
PYTHON
