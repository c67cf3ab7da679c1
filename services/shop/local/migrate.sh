#!/bin/sh
# Creates the tables that are missing. A real project gives the same SQL to its migration tool, such as Alembic.
set -eu
export PGOPTIONS=--client-min-messages=warning

outbox_and_inbox=$("$TIDINGS_BIN" --quiet bridge outbox-sql)
psql --no-psqlrc --quiet --set ON_ERROR_STOP=1 --single-transaction \
    --command "$outbox_and_inbox" --file schema.sql "$DATABASE_URL"
