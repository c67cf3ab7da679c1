// The adapter for Kysely.

import type { Adapter, Loan, Queryable } from "../adapter.js";

export interface Kysely<Db> {
  readonly isTransaction: boolean;
  transaction(): { execute(work: (trx: Db) => Promise<any>): Promise<unknown> };
}

interface Handle extends Kysely<Handle> {
  withPlugin(plugin: object): Handle;
  withoutPlugins(): Handle;
  executeQuery(query: object, ...rest: unknown[]): Promise<{ rows: unknown[] }>;
}

export function isHandle(value: any): value is Handle {
  return typeof value?.withoutPlugins === "function" && typeof value.executeQuery === "function";
}

export function queryable(trx: Handle): Queryable {
  // A plugin might parse the JSON in a column of text.
  const plain = trx.withoutPlugins();
  return {
    query(sql, parameters) {
      const query = { kind: "RawNode", sqlFragments: [sql], parameters: [] };
      return plain.executeQuery({ sql, parameters, query, queryId: { queryId: "tidings" } });
    },
  };
}

export function adapter(db: Handle): Adapter<Handle> {
  return {
    transact: (work, loan) =>
      db.transaction().execute((trx) => work(lend(trx, loan), queryable(trx))),
  };
}

function lend(trx: Handle, loan: Loan): Handle {
  const lent = trx.withPlugin({
    transformQuery({ node }: { node: { sqlFragments?: string[] } }) {
      loan.check(node.sqlFragments?.join(" $1 ") ?? "");
      return node;
    },
    transformResult: async ({ result }: { result: unknown }) => result,
  });
  // A compiled query passes no plugin.
  lent.executeQuery = async (query: { sql?: string }, ...rest) => {
    loan.check(query.sql ?? "");
    return trx.executeQuery(query, ...rest);
  };
  return lent;
}
