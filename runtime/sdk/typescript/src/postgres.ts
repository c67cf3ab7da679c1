// The database of a service. The library imports no driver and no ORM, and recognizes them by their shapes.

import { PlanError } from "./errors.js";
import type { Adapter } from "./postgres/adapter.js";
import * as drizzle from "./postgres/adapters/drizzle.js";
import * as kysely from "./postgres/adapters/kysely.js";
import * as pg from "./postgres/adapters/pg.js";
import * as postgresJs from "./postgres/adapters/postgres-js.js";
import * as prisma from "./postgres/adapters/prisma.js";

export type { Adapter, Loan, Queryable, Session } from "./postgres/adapter.js";

/** The option `database` of a service. {@link postgres} creates it. */
export interface Postgres<Db = unknown> {
  readonly adapter: Adapter<Db>;
}

/**
 * Gives each handler a transaction in `cx.db`, which commits once for each event.
 *
 * ```ts
 * service("payment", { database: postgres(pool) }).on(Placed, async ({ orderId }, cx) => {
 *   await cx.db.query("insert into payments (order_id) values ($1)", [orderId]);
 *   cx.emit(Paid, { orderId });
 * });
 * ```
 *
 * It takes a `Pool` of `pg`, the `sql` of postgres.js, a database of Drizzle on one of these, a `PrismaClient`, or
 * an {@link Adapter} for another driver. `cx.db` has the type of their transactions.
 *
 * The database needs the tables of `tidings bridge outbox-sql`. While it is down, events wait, and use no attempts.
 * Your program ends the pool.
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
 * Gives each handler a transaction of Kysely in `cx.db`, which commits once for each event.
 *
 * `pool` is the `Pool` of `pg` in its dialect, or `null` with another driver. Kysely hides the pool and does not
 * listen to its errors, so a broken connection would end the process.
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
    "postgres() takes a Pool of pg, the sql of postgres.js, Drizzle on one of these, Kysely, a PrismaClient or an Adapter, and no single connection or transaction",
  );
}
