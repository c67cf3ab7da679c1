// The adapter for postgres.js, the package `postgres`.

import type { Adapter, Loan, Queryable, Session } from "../adapter.js";

export interface PostgresJs<Db> {
  /** TypeScript infers the transaction from the last overload. */
  begin(mode: string, work: (sql: Db) => any): PromiseLike<unknown>;
}

interface Sql {
  unsafe(sql: string, values: string[]): { values(): PromiseLike<unknown[]> };
}

interface Query {
  strings: readonly string[];
  /** Sends the query, once something awaits it. */
  handler(query: Query): void;
  reject(error: unknown): void;
}

export function isSql(value: any): value is Sql {
  return typeof value === "function" && typeof value.unsafe === "function";
}

export function isPool(value: any): value is PostgresJs<Sql> {
  return isSql(value) && "end" in value;
}

export function queryable(sql: Sql): Queryable {
  return { query: async (text, values) => ({ rows: await sql.unsafe(text, values).values() }) };
}

export function adapter(pool: PostgresJs<Sql>): Adapter<Sql> {
  return {
    transact: (work, loan) => pool.begin("", (sql) => work(lend(sql, loan), sessionOf(sql))),
  };
}

/** The driver sends a statement without waiting for the result of the one before. */
function sessionOf(sql: Sql): Session {
  const { query } = queryable(sql);
  return {
    query,
    start: async (statements) => (await Promise.all(statements.map((text) => query(text, []))))[0]!,
  };
}

function lend(sql: Sql, loan: Loan, isSavepoint = false): Sql {
  const apply = (method: Function, self: unknown, args: unknown[]) =>
    checkWhenSent(Reflect.apply(method, self, args), loan);
  const lendToCallback = (arg: unknown) =>
    typeof arg === "function" ? (inner: Sql) => arg(lend(inner, loan, true)) : arg;
  return new Proxy<Sql & Function>(sql as Sql & Function, {
    apply,
    get(_, name) {
      const value = Reflect.get(sql, name);
      if (typeof value !== "function") return value;
      if (name === "prepare") return () => loan.check("commit");
      if (name === "rollback" && !isSavepoint) return async () => loan.check("rollback");
      if (name !== "savepoint" && name !== "begin") return new Proxy(value, { apply });
      return async (...args: unknown[]) => {
        loan.check("savepoint");
        return value(...args.map(lendToCallback));
      };
    },
  });
}

/** The tag also returns identifiers and lists of values, which are never sent. */
function checkWhenSent(query: Query | undefined, loan: Loan): unknown {
  if (typeof query?.handler !== "function") return query;
  query.handler = new Proxy(query.handler, {
    apply(send, self, args) {
      try {
        loan.check(query.strings.join(" "));
      } catch (error) {
        return query.reject(error);
      }
      return Reflect.apply(send, self, args);
    },
  });
  return query;
}
