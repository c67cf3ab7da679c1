// The database of a service. The types describe the package `pg`, which the library never imports.

import { PlanError } from "./errors.js";

interface Emitter {
  on(event: string, listener: (...args: any[]) => void): unknown;
  off(event: string, listener: (...args: any[]) => void): unknown;
}

/** A client of `pg`. */
export interface PgClient {
  query(text: string, values?: string[]): Promise<{ rows: unknown[] }>;
}

/** A client from a pool of `pg`. */
export interface PgPoolClient extends PgClient {
  release(destroy?: boolean): void;
  /** Older versions lack it. */
  getTransactionStatus?(): string | null;
}

/** A pool of `pg`. */
export interface PgPool<Db> extends Emitter {
  readonly idleCount: number;
  connect(): Promise<Db>;
  /** TypeScript infers the client only if the overloads correspond. */
  connect(callback: never): void;
}

/** The option `database` of a service. {@link postgres} creates it. */
export interface Postgres<Db = PgPoolClient> {
  readonly pool: PgPool<Db>;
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
 * The database needs the tables of `tidings bridge outbox-sql`. While it is down, events wait, and use no attempts.
 * Your program ends the pool.
 *
 * @throws {PlanError} if the argument is no `Pool` of `pg`.
 */
export function postgres<Db extends PgPoolClient>(pool: PgPool<Db>): Postgres<Db> {
  if (typeof pool?.idleCount !== "number") throw new PlanError("postgres() takes a Pool of pg");
  tolerateErrors(pool);
  pool.off("acquire", tolerateErrors);
  pool.on("acquire", tolerateErrors);
  return { pool };
}

/**
 * Without a listener, a broken connection ends the process. The listener has nothing to do: the pool replaces an
 * idle client, and the next statement of any other client fails.
 */
function tolerateErrors(emitter: Emitter): void {
  emitter.off("error", ignore);
  emitter.on("error", ignore);
}

function ignore(): void {}
