#!/usr/bin/env bash
# drizzle-orm 0.45.4 on pg 8.23.1 (npm): a transaction that has ended still runs statements, inside the transaction of someone else.
#
# The `tx` keeps the connection that has gone back to the pool. So a helper that was not awaited reads the uncommitted rows of
# another request, and its successful insert is undone by the rollback of that request. Kysely 0.29.10 refuses such a statement. Seen:
#
#   the ended transaction reads: uncommitted, late
#   rows in the end: 0
#   Kysely: Transaction is already committed
#
# It needs `initdb` and `pg_ctl` on the PATH.
set -euo pipefail
work=$(mktemp -d)
as_owner=()
[ "$(id -u)" != 0 ] || as_owner=(setpriv --reuid nobody --regid nogroup --clear-groups)
trap '"${as_owner[@]}" pg_ctl --silent -D "$work/db/data" -m immediate stop; rm -rf "$work"' EXIT
cd "$work"
chmod 755 . && mkdir -m 777 db
"${as_owner[@]}" initdb --no-sync -U postgres -A trust db/data >/dev/null
"${as_owner[@]}" pg_ctl --silent -D db/data -l db/log -o "-c listen_addresses= -k $work/db" start
npm install --silent --no-audit --prefix . drizzle-orm@0.45.4 kysely@0.29.10 pg@8.23.1

PGHOST=$work/db PGUSER=postgres node --input-type=module - <<'END'
import assert from 'node:assert';
import { drizzle } from 'drizzle-orm/node-postgres';
import { pgTable, text } from 'drizzle-orm/pg-core';
import { Kysely, PostgresDialect } from 'kysely';
import pg from 'pg';

const pool = new pg.Pool();
await pool.query('create table notes (note text)');
const [db, notes] = [drizzle(pool), pgTable('notes', { note: text() })];

const ended = await db.transaction(async (tx) => tx);
let read;
await assert.rejects(db.transaction(async (other) => {
  await other.insert(notes).values({ note: 'uncommitted' });
  await ended.insert(notes).values({ note: 'late' });
  read = (await ended.select().from(notes)).map(({ note }) => note).join(', ');
  other.rollback();
}), /Rollback/);

const trx = await new Kysely({ dialect: new PostgresDialect({ pool }) }).transaction().execute(async (trx) => trx);
const refusal = await trx.selectFrom('notes').selectAll().execute().catch((error) => error.message);

const seen = [read, await db.$count(notes), refusal];
console.log(`the ended transaction reads: ${seen[0]}\nrows in the end: ${seen[1]}\nKysely: ${seen[2]}`);
await pool.end();
assert.deepEqual(seen, ['uncommitted, late', 0, 'Transaction is already committed'], 'the behaviour has changed');
END
