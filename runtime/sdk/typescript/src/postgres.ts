// The database of a service. The library imports no driver and no ORM, and recognizes them by their shapes.

import { PlanError } from "./errors.js";
import type { Adapter } from "./postgres/adapter.js";
import * as drizzle from "./postgres/adapters/drizzle.js";
import * as kysely from "./postgres/adapters/kysely.js";
import * as pg from "./postgres/adapters/pg.js";
import * as postgresJs from "./postgres/adapters/postgres-js.js";
import * as prisma from "./postgres/adapters/prisma.js";

export type { Adapter, Loan, Queryable, Session } from "./postgres/adapter.js";

/** A service's `database` option. Created by {@link postgres}. */
export interface Postgres<Db = unknown> {
  readonly adapter: Adapter<Db>;
}

/**
 * Gives each handler a transaction in `cx.db`, which commits once per event.
 *
 * ```ts
 * service("payment", { database: postgres(pool) }).on(Placed, async ({ orderId }, cx) => {
 *   await cx.db.query("insert into payments (order_id) values ($1)", [orderId]);
 *   cx.emit(Paid, { orderId });
 * });
 * ```
 *
 * Takes a `pg` `Pool`, a postgres.js `sql`, a Drizzle database on either of these, a `PrismaClient`, or an
 * {@link Adapter} for another driver. `cx.db` has that driver's transaction type.
 *
 * The database needs the tables from `tidings bridge outbox-sql`. While it is down, events wait without using attempts.
 * Your program is responsible for closing the pool.
 *
 * @throws {PlanError} for any other argument, such as a single connection or a transaction.
 */
export function postgres<Db>(
  source:
    | pg.PgPool<Db>
    | postgresJs.PostgresJs<Db>
    | drizzle.Drizzle<Db>
    | prisma.Prisma<Db>
    | Adapter<Db>,
): Postgres<Db>;
/**
 * Gives each handler a Kysely transaction in `cx.db`, which commits once per event.
 *
 * `pool` is the `pg` `Pool` in its dialect, or `null` with another driver. Kysely hides the pool and does not listen to
 * its errors, so a broken connection would crash the process.
 */
export function postgres<Db>(
  db: kysely.Kysely<Db>,
  options: { pool: pg.Emitter | null },
): Postgres<Db>;
export function postgres(source: any, options?: { pool: pg.Emitter | null }): Postgres {
  if (kysely.isHandle(source) && !source.isTransaction) {
    if (options?.pool === undefined)
      throw new PlanError("with Kysely, write postgres(db, { pool }) with the pool of its dialect");
    if (options.pool) pg.tolerateBrokenConnections(options.pool);
    return { adapter: kysely.adapter(source) };
  }
  if (prisma.isClient(source)) return { adapter: prisma.adapter(source) };
  if (typeof source?.transact === "function") return { adapter: source };
  const client = drizzle.clientOf(source);
  return { adapter: client ? drizzle.adapter(source, adapterOf(client)) : adapterOf(source) };
}

function adapterOf(pool: unknown): Adapter<unknown> {
  if (pg.isPool(pool)) return pg.adapter(pool);
  if (postgresJs.isPool(pool)) return postgresJs.adapter(pool);
  throw new PlanError(
    "postgres() takes a pg Pool, a postgres.js sql, Drizzle on either of these, Kysely, a PrismaClient or an Adapter, but not a single connection or transaction",
  );
}
