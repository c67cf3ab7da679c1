// The adapter for Prisma, with its driver adapter for `pg`.

import type { Adapter, Queryable } from "../adapter.js";

/** The timeout of the handler takes the place of Prisma's: 2 s for a connection, and 5 s for a transaction. */
const NO_TIMEOUTS = { maxWait: 2 ** 31 - 1, timeout: 2 ** 31 - 1 };

export interface Prisma<Db> {
  /** TypeScript infers the transaction from the last overload. */
  $transaction(work: (tx: Db) => Promise<any>, options?: any): Promise<unknown>;
}

interface Handle extends Prisma<Handle> {
  $queryRawUnsafe(sql: string, ...values: string[]): PromiseLike<unknown[]>;
  $extends(extension: object): Handle;
}

interface Operation {
  model?: string;
  args: any;
  query(args: unknown): PromiseLike<unknown>;
}

export function isHandle(value: any): value is Handle {
  return typeof value?.$queryRawUnsafe === "function";
}

export function isClient(value: any): value is Handle {
  return isHandle(value) && typeof value.$extends === "function";
}

export function queryable(tx: Handle): Queryable {
  return { query: async (sql, values) => ({ rows: await tx.$queryRawUnsafe(sql, ...values) }) };
}

export function sqlstate(error: any): string | undefined {
  return (error?.meta?.driverAdapterError?.cause ?? error)?.originalCode;
}

/**
 * One operation can have several statements, and Prisma sends the later ones even after a rollback, where each
 * commits by itself. So the library's statements and the end of the transaction wait for the handler's operations.
 */
export function adapter(prisma: Handle): Adapter<Handle> {
  return {
    sqlstate,
    transact(work, loan) {
      const running = new Set<Promise<unknown>>();
      let ownSql: string | undefined;

      async function $allOperations({ model, args, query }: Operation) {
        const sql = model ? "" : textOf(args);
        if (sql !== ownSql) loan.check(sql);
        const result = Promise.resolve(query(args));
        running.add(result);
        return result.finally(() => running.delete(result));
      }

      return prisma.$extends({ query: { $allOperations } }).$transaction(async (tx) => {
        const own: Queryable = {
          async query(sql, values) {
            await Promise.allSettled(running);
            loan.signal.throwIfAborted();
            ownSql = `/* tidings */ ${sql}`;
            return queryable(tx).query(ownSql, values);
          },
        };
        await work(tx, own).finally(() => Promise.allSettled(running));
      }, NO_TIMEOUTS);
    },
  };
}

/** The arguments of a raw operation are a template, or a text followed by values. */
function textOf(args: any): string {
  return String(args?.strings?.join(" ") ?? args?.sql ?? args?.[0] ?? "");
}
