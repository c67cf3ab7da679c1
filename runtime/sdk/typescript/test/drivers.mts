// The drivers and ORMs behind one interface. Each has one connection, so a leak stops it, and renames its columns.

import { sql as drizzleSql } from "drizzle-orm";
import { drizzle as drizzleOnPg } from "drizzle-orm/node-postgres";
import { pgTable, text } from "drizzle-orm/pg-core";
import { drizzle as drizzleOnPostgresJs } from "drizzle-orm/postgres-js";
import {
  CamelCasePlugin,
  CompiledQuery,
  Kysely,
  ParseJSONResultsPlugin,
  PostgresDialect,
  type Transaction,
  sql as kyselySql,
} from "kysely";
import pg from "pg";
import postgresJs from "postgres";
import { type Adapter, type Postgres, type Queryable, postgres } from "tidings";

interface Operations<Db> {
  /** A handle outside of any transaction. */
  pool: object;
  /** Runs a transaction of the user, as a route does. */
  transaction(work: (tx: Db) => Promise<void>): PromiseLike<unknown>;
  /** Sends `rollback` in another way, if the driver has a second one. */
  run(tx: Db, sql: string): PromiseLike<unknown>;
  /** Inserts a row into `effects`, with the types of the schema. */
  note(tx: Db, text: string): PromiseLike<unknown>;
  /** The driver's own kind of savepoint, if it has one. */
  savepoint?(tx: Db, work: (tx: Db) => Promise<void>): PromiseLike<unknown>;
  end(): Promise<unknown>;
}

export interface Driver extends Operations<object> {
  database: Postgres<object>;
}

/** The operations get the type that a handler gets, so the compiler checks that too. */
export function driver<Db>(database: Postgres<Db>, operations: Operations<NoInfer<Db>>): Driver {
  return { database, ...operations } as unknown as Driver;
}

const effects = pgTable("effects", { noteText: text().notNull() });
const drizzleOptions = { schema: { effects }, casing: "snake_case" } as const;
const INSERT = "insert into effects values ($1)";

const poolOfPg = (connectionString: string) => new pg.Pool({ connectionString, max: 1 });
const poolOfPostgresJs = (url: string) =>
  postgresJs(url, {
    max: 1,
    prepare: false,
    transform: postgresJs.camel,
    backoff: () => 0,
    onnotice() {},
  });

async function inTransaction(pool: pg.Pool, work: (client: pg.PoolClient) => Promise<void>) {
  const client = await pool.connect();
  try {
    await client.query("begin");
    await work(client);
    await client.query("commit");
  } catch (error) {
    await client.query("rollback");
    throw error;
  } finally {
    client.release();
  }
}

/** An error of an imaginary driver, which keeps the code in its own field. */
class HandmadeError extends Error {
  state: string | undefined;
}

function handmadeQueryable(client: pg.Pool | pg.PoolClient): Queryable {
  return {
    query: (text, values) =>
      client.query({ text, values, rowMode: "array" }).catch(({ message, severity, code }) => {
        throw Object.assign(new HandmadeError(message), { state: severity && code });
      }),
  };
}

export const drivers: Record<string, (url: string) => Driver> = {
  pg(url) {
    const pool = poolOfPg(url);
    return driver(postgres(pool), {
      pool,
      transaction: (work) => inTransaction(pool, work),
      run: (client, text) => client.query(text),
      note: (client, text) => (client satisfies pg.PoolClient).query(INSERT, [text]),
      end: () => pool.end(),
    });
  },

  "postgres-js"(url) {
    const pool = poolOfPostgresJs(url);
    return driver(postgres(pool), {
      pool,
      transaction: (work) => pool.begin(work),
      run: (sql, text) =>
        text === "rollback"
          ? sql.rollback()
          : (sql satisfies postgresJs.TransactionSql).unsafe(text),
      note: (sql, noteText) => sql`insert into effects ${sql({ noteText })}`,
      savepoint: (sql, work) => sql.savepoint(work),
      end: () => pool.end({ timeout: 0 }),
    });
  },

  "drizzle-pg"(url) {
    const db = drizzleOnPg(poolOfPg(url), drizzleOptions);
    return driver(postgres(db), {
      pool: db,
      transaction: (work) => db.transaction(work),
      run: async (tx, text) => (await tx.execute(drizzleSql.raw(text))).rowCount,
      async note(tx, noteText) {
        await tx.insert(effects).values({ noteText });
        (await tx.query.effects.findFirst())!.noteText.length;
        // @ts-expect-error: the schema has no such table.
        void tx.query.missing;
      },
      savepoint: (tx, work) => tx.transaction(work),
      end: () => db.$client.end(),
    });
  },

  "drizzle-postgres-js"(url) {
    const db = drizzleOnPostgresJs(poolOfPostgresJs(url), drizzleOptions);
    return driver(postgres(db), {
      pool: db,
      transaction: (work) => db.transaction(work),
      run: async (tx, text) => (await tx.execute(drizzleSql.raw(text))).count,
      async note(tx, noteText) {
        await tx.insert(effects).values({ noteText });
        (await tx.query.effects.findFirst())!.noteText.length;
      },
      savepoint: (tx, work) => tx.transaction(work),
      end: () => db.$client.end({ timeout: 0 }),
    });
  },

  kysely(url) {
    type Tables = { effects: { noteText: string } };
    const pool = poolOfPg(url);
    const plugins = [new CamelCasePlugin(), new ParseJSONResultsPlugin()];
    const db = new Kysely<Tables>({ dialect: new PostgresDialect({ pool }), plugins });
    return driver(postgres(db, { pool }), {
      pool: db,
      transaction: (work) => db.transaction().execute(work),
      run: (trx, text) =>
        text === "rollback"
          ? trx.executeQuery(CompiledQuery.raw(text))
          : kyselySql.raw(text).execute(trx satisfies Transaction<Tables>),
      note(trx, noteText) {
        // @ts-expect-error: the schema has no such table.
        trx.selectFrom("missing");
        return trx.insertInto("effects").values({ noteText }).execute();
      },
      end: () => pool.end(),
    });
  },

  handmade(url) {
    const pool = poolOfPg(url).on("error", () => {});
    pool.on("connect", (client) => client.on("error", () => {}));
    const adapter: Adapter<Queryable> = {
      sqlstate: (error) => (error instanceof HandmadeError ? error.state : undefined),
      transact: (work, loan) =>
        inTransaction(pool, (client) => {
          const own = handmadeQueryable(client);
          const db: Queryable = {
            async query(sql, values) {
              loan.check(sql);
              return own.query(sql, values);
            },
          };
          return work(db, own);
        }),
    };
    return driver(postgres(adapter), {
      pool: handmadeQueryable(pool),
      transaction: (work) => inTransaction(pool, (client) => work(handmadeQueryable(client))),
      run: (db, text) => db.query(text, []),
      note: (db, text) => db.query(INSERT, [text]),
      end: () => pool.end(),
    });
  },
};
