// The adapter for node-postgres, the package `pg`.

import type { Adapter, Loan, Queryable, Session } from "../adapter.js";

export interface Emitter {
  on(event: string, listener: (...args: any[]) => void): unknown;
  off(event: string, listener: (...args: any[]) => void): unknown;
}

export interface PgPoolClient extends Queryable {
  release(destroy?: boolean): void;
  /** Older versions lack it. */
  getTransactionStatus?(): string | null;
}

export interface PgPool<Db> extends Emitter {
  readonly idleCount: number;
  connect(): Promise<Db>;
  /** TypeScript infers the client only if the overloads correspond. */
  connect(callback: never): void;
}

export function isPool(value: any): value is PgPool<PgPoolClient> {
  return typeof value?.idleCount === "number";
}

export function adapter(pool: PgPool<PgPoolClient>): Adapter<PgPoolClient> {
  tolerateBrokenConnections(pool);
  return {
    async transact(work, loan) {
      const client = await pool.connect();
      let isReleased = false;
      const release = (isDestroyed: boolean) => {
        if (!isReleased) client.release(isDestroyed);
        isReleased = true;
      };
      if (loan.signal.aborted) return release(false);
      loan.signal.addEventListener("abort", () => release(true));
      try {
        await work(lend(client, loan), sessionOf(client));
        await client.query("commit", []);
      } catch (error) {
        if (!isReleased) await client.query("rollback", []).then(undefined, () => release(true));
        throw error;
      } finally {
        release(false);
      }
    },
  };
}

function sessionOf(client: PgPoolClient): Session {
  return {
    query: (sql, values) => client.query(sql, values),
    async start(statements) {
      // Several statements give a list of results.
      const results: unknown = await client.query(["begin", ...statements].join(";"), []);
      return (results as { rows: unknown[] }[])[1]!;
    },
  };
}

/**
 * Without a listener, a broken connection ends the process. The listener has nothing to do: the pool replaces an
 * idle client, and the next statement of any other client fails.
 */
export function tolerateBrokenConnections(pool: Emitter): void {
  tolerateErrors(pool);
  pool.off("acquire", tolerateErrors);
  pool.on("acquire", tolerateErrors);
}

function tolerateErrors(emitter: Emitter): void {
  emitter.off("error", ignore);
  emitter.on("error", ignore);
}

function ignore(): void {}

function lend(client: PgPoolClient, loan: Loan): PgPoolClient {
  const replaced = {
    query(...args: any[]): unknown {
      const query = typeof args[0] === "string" ? { text: args[0] } : Object(args[0]);
      try {
        // A statement that has escaped the check may have ended the transaction.
        loan.check(client.getTransactionStatus?.() === "I" ? "rollback" : (query.text ?? ""));
      } catch (error) {
        // The caller of a cursor or a stream expects no promise.
        if (query.submit) throw error;
        const callback = query.callback ?? args.at(-1);
        return typeof callback === "function"
          ? queueMicrotask(() => callback(error))
          : Promise.reject(error);
      }
      return Reflect.apply(client.query, client, args);
    },
    // Query builders release a client after each statement.
    release: ignore,
    end: async () => loan.check("rollback"),
  };
  return new Proxy(client, {
    get: (_, name) => Reflect.get(Object.hasOwn(replaced, name) ? replaced : client, name),
  });
}
