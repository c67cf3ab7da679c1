// The adapter for Drizzle. It puts a transaction of Drizzle on top of one of the driver's adapter.
//
// Drizzle's own transactions on `pg` stay usable after their end, and lose their connection if `begin` fails.

import type { Adapter } from "../adapter.js";

export interface Drizzle<Db> {
  readonly _: { readonly session: unknown };
  transaction(work: (tx: Db) => Promise<any>): Promise<unknown>;
}

/** The pool or the transaction of the driver, if the value belongs to Drizzle. */
export function clientOf(value: any): unknown {
  return value?._?.session?.client;
}

export function adapter(db: Drizzle<unknown>, driver: Adapter<unknown>): Adapter<unknown> {
  return {
    transact: (work, loan) =>
      driver.transact(async (client, own) => work(await transactionOn(client, db), own), loan),
  };
}

/** Lets Drizzle create a transaction with the schema, the logger and the cache of `db`, but send no statement. */
async function transactionOn(client: unknown, db: Drizzle<unknown>): Promise<unknown> {
  const session = Object.create(db._.session as object);
  session.client = {
    query: async () => ({ rows: [] }),
    begin: (work: (sql: unknown) => unknown) => work(client),
  };
  const tx = await session.transaction(async (tx: unknown) => tx);
  session.client = client;
  if (clientOf(tx) !== client) throw new Error("this version of Drizzle is not supported");
  return tx;
}
