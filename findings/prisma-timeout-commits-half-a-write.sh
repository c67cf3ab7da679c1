#!/usr/bin/env bash
# Prisma 7.10.1 with @prisma/adapter-pg (npm): an interactive transaction that times out can commit half of a nested write.
#
# The timeout queues a ROLLBACK behind the running statement, but does not stop the operation. Its next statements run on the same
# connection outside of any transaction, so each commits by itself. Here an update waits for a row lock for longer than the timeout.
# The caller is told that the transaction has expired, and the update is undone, but its nested insert stays. Seen:
#
#   transaction: P2028
#   balance: 100, entries: 1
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
npm install --silent --no-audit --ignore-scripts --prefix . prisma@7.10.1 @prisma/client@7.10.1 @prisma/adapter-pg@7.10.1 pg@8.23.1

cat >schema.prisma <<'END'
generator client {
  provider = "prisma-client-js"
}
datasource db {
  provider = "postgresql"
}
model account {
  id      Int     @id
  balance Int
  entries entry[]
}
model entry {
  id      Int     @id
  owner   Int
  account account @relation(fields: [owner], references: [id])
}
END
# The generator does not run the engine that it would otherwise download.
CHECKPOINT_DISABLE=1 PRISMA_SCHEMA_ENGINE_BINARY=/bin/false node_modules/.bin/prisma generate >/dev/null

PGHOST=$work/db PGUSER=postgres node - <<'END'
const { PrismaPg } = require('@prisma/adapter-pg');
const { PrismaClient } = require('@prisma/client');
const { setTimeout: sleep } = require('node:timers/promises');

(async () => {
  const other = new (require('pg').Client)();
  await other.connect();
  await other.query(`create table account (id int primary key, balance int); insert into account values (1, 100);
    create table entry (id int primary key, owner int references account)`);
  const prisma = new PrismaClient({ adapter: new PrismaPg({ max: 1 }) });
  await prisma.account.count();

  await other.query('begin; select from account for update');
  const data = { balance: { decrement: 30 }, entries: { create: { id: 1 } } };
  const outcome = prisma
    .$transaction((tx) => tx.account.update({ where: { id: 1 }, data }), { timeout: 1000 })
    .then(() => 'committed', (error) => error.code);
  await sleep(2000);
  await other.query('rollback');

  const seen = [await outcome, (await prisma.account.findFirst()).balance, await prisma.entry.count()];
  console.log(`transaction: ${seen[0]}\nbalance: ${seen[1]}, entries: ${seen[2]}`);
  await Promise.all([other.end(), prisma.$disconnect()]);
  require('node:assert').deepEqual(seen, ['P2028', 100, 1], 'the behaviour has changed');
})();
END
