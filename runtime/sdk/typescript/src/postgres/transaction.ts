// A transaction of an adapter, with the statements that come before and after a handler.

import { TransactionError, Unavailable, describe } from "../errors.js";
import type { Adapter, Session } from "./adapter.js";
import { type InboxEvent, type InboxKey, identity } from "./emitted.js";
import { ENDED, HandlerLoan } from "./loan.js";
import { columnsOf, textRows } from "./outbox.js";
import * as sqlstate from "./sqlstate.js";

/**
 * The timeouts free the locks of a process that hangs, and end a statement whose connection was cut. An
 * acknowledged commit must survive a crash.
 */
const configure = (ms: number) => `
  select current_setting('transaction_read_only') as read_only,
    set_config('idle_in_transaction_session_timeout', '${ms}', true) as idle,
    case when current_setting('statement_timeout')::interval not between '1ms' and '${ms}ms'
      then set_config('statement_timeout', '${ms}', true) end as statement,
    case when current_setting('synchronous_commit') = 'off'
      then set_config('synchronous_commit', 'on', true) end as synchronous`;
/**
 * A commit evaluates this cursor and fails, so nobody can commit the inbox row without the emitted events.
 * Closing the cursor succeeds only in the same transaction, and only if that has not failed.
 */
const GUARD = `
  declare tidings_guard cursor with hold for
  select ('a handler must not commit; tidings does that' || left(random()::text, 0))::int`;
const CLOSE_GUARD = "close tidings_guard";
/** Makes any pool drop the connection. */
const DISCONNECT = "select pg_terminate_backend(pg_backend_pid())::text";
/** How drivers report a connection that has broken while it was idle in the pool. */
const STALE =
  /terminating connection|terminated unexpectedly|not queryable|closed the connection|CONNECTION_CLOSED|ECONNRESET|EPIPE/;

const KEY = "consumer_group, topic, source, id";
const GIVEN = "json_populate_recordset(null::tidings.inbox, $1::text::json) as given";
/** The inner order keeps two batches from waiting for each other. */
const CLAIM = `
  select is_new::text, row_source
  from (
    select * from json_array_elements($1::text::json) with ordinality as given (event, number)
    order by event ->> 'topic' collate "C", event ->> 'source' collate "C", event ->> 'id' collate "C"
  ) as given, tidings.claim(event ->> 'consumer_group', event ->> 'topic', event ->> 'source',
    event ->> 'id', event ->> 'type', event ->> 'key', (event ->> 'is_emitted')::boolean)
  order by number`;
const READ = `select ${KEY}, inbox.reply::text from tidings.inbox join ${GIVEN} using (${KEY})`;
const REPLY = `
  update tidings.inbox set reply = (given.reply #>> '{}')::json from ${GIVEN}
  where (inbox.consumer_group, inbox.topic, inbox.source, inbox.id)
    = (given.consumer_group, given.topic, given.source, given.id)`;
const EMIT = `
  select tidings.emit(argument), (select name from tidings.relay)
  from json_array_elements($1::text::json) as argument`;

const TIMEOUT_MS_MAX = 2 ** 31 - 1;

/** An event's row in the inbox. */
export interface Claim {
  row: InboxKey;
  isNew: boolean;
}

export interface InboxRow extends InboxKey {
  /** As JSON. */
  reply: string | null;
}

/** The connection has broken. */
export class Lost extends Unavailable {
  constructor(cause: unknown) {
    super("the connection to PostgreSQL was lost", { cause });
  }
}

/** Its methods throw `Unavailable` for each error that is not the fault of the event. */
export class Transaction {
  /** The value of `cx.db`. */
  db: unknown;
  readonly #loan: HandlerLoan;
  /** Set while the adapter holds the connection. Afterwards, that may belong to another transaction. */
  #own: Session | undefined;
  #shouldCommit = false;

  constructor(
    private readonly adapter: Adapter<unknown>,
    guard: () => void,
  ) {
    this.#loan = new HandlerLoan(guard);
  }

  get isConnected(): boolean {
    return this.#own !== undefined;
  }

  /** Runs `body` in the transaction. That commits if `body` calls {@link commitOnReturn}, and else rolls back. */
  async run<Result>(timeoutMs: number, body: () => Promise<Result>): Promise<Result> {
    const { signal } = this.#loan;
    let result: Promise<Result> | undefined;
    const work = async (db: unknown, own: Session) => {
      signal.throwIfAborted();
      if (result) throw new TransactionError("an adapter must not repeat a transaction");
      this.db = db;
      this.#own = own;
      const cut = new Promise((_, reject) => signal.addEventListener("abort", reject));
      result = this.#start(own, timeoutMs).then(() => this.#runBody(body));
      await Promise.race([result, cut]);
      if (!this.#shouldCommit) throw new TransactionError("this transaction is rolled back");
    };
    let failure: { cause: unknown } | undefined;
    try {
      await this.adapter.transact(work, this.#loan);
    } catch (cause) {
      failure = { cause };
    }
    this.#loan.end();
    this.#own = undefined;
    if (!result) {
      if (STALE.test(describe(failure?.cause))) throw new Lost(failure?.cause);
      throw new Unavailable("cannot connect to PostgreSQL", failure);
    }
    // An adapter may give up a broken connection while the handler still runs.
    const value = await result;
    if (this.#shouldCommit && failure)
      throw this.#isAnswer(failure.cause) ? failure.cause : new Lost(failure.cause);
    return value;
  }

  /** Returns a claim for each event. It waits for other transactions that have claimed them. */
  async claim(events: InboxEvent[]): Promise<Claim[]> {
    const rows = await this.#query(CLAIM, events);
    return events.map(({ consumer_group, topic, id }, index) => {
      const [isNew, source] = rows[index]!;
      return { row: { consumer_group, topic, source: source!, id }, isNew: isNew === "true" };
    });
  }

  /** The row of a handled event. Unlike a read, a claim waits for a commit that is under way. */
  async find(event: InboxEvent): Promise<InboxKey | undefined> {
    await this.#query("savepoint probe");
    const { row, isNew } = (await this.claim([event]))[0]!;
    await this.#query("rollback to probe");
    return isNew ? undefined : row;
  }

  /** The column `reply` of these rows, by their identities. */
  async read(keys: InboxKey[]): Promise<Map<string, string | null>> {
    const rows = keys.length > 0 ? await this.#query(READ, keys) : [];
    return new Map(rows.map((row) => [identityOf(row), row[4] ?? null]));
  }

  /** Proves that the handler has left the transaction alive. An error is its fault. */
  async endHandler(): Promise<void> {
    this.#loan.takeBack();
    try {
      await this.#send(CLOSE_GUARD);
    } catch (error) {
      if (this.#has(error, sqlstate.NO_CURSOR)) throw new TransactionError(ENDED);
      if (!this.#has(error, sqlstate.ABORTED)) throw error;
      throw new TransactionError(
        "the handler caught an SQL error, which aborted its transaction; run such a statement in a savepoint",
      );
    }
  }

  /** Inserts each call's events, and returns its rejection or `null`. After a rejection, nothing may commit. */
  async emit(calls: object[]): Promise<(string | null)[]> {
    const rows = calls.length > 0 ? await this.#query(EMIT, calls) : [];
    if (rows.some(([, relay]) => !relay)) {
      throw new Unavailable(
        "no relay would publish the emitted events; add [outbox.NAME] for this database to the node settings, or pass `outbox` to a test node",
      );
    }
    return rows.map(([reason]) => reason ?? null);
  }

  async reply(rows: InboxRow[]): Promise<void> {
    if (rows.length > 0) await this.#query(REPLY, rows);
  }

  commitOnReturn(): void {
    this.#shouldCommit = true;
  }

  /** Gives the transaction up at once, also in the middle of a statement. */
  cut(): void {
    this.#own = undefined;
    this.#loan.abort();
  }

  async #start(own: Session, timeoutMs: number): Promise<void> {
    let isReadOnly;
    try {
      const first = configure(Math.min(timeoutMs, TIMEOUT_MS_MAX));
      const { rows } = await (own.start ? own.start([first, GUARD]) : own.query(first, []));
      if (!own.start) await this.#send(GUARD);
      isReadOnly = columnsOf(rows[0])[0] === "on";
    } catch (cause) {
      if (this.#has(cause, sqlstate.BAD_VALUE))
        throw new Unavailable("the adapter runs statements outside of its transaction");
      if (!this.#isAnswer(cause)) throw new Lost(cause);
      throw new Unavailable(describe(cause));
    }
    if (isReadOnly) {
      // After a failover, a new connection may lead to the server that writes.
      await this.#send(DISCONNECT).catch(() => {});
      throw new Unavailable("PostgreSQL is read-only");
    }
  }

  /** Even `Fatal` and `Skip` may be the handler's answer to a lost connection, so a failure needs a live one. */
  async #runBody<Result>(body: () => Promise<Result>): Promise<Result> {
    const [result] = await Promise.allSettled([body()]);
    this.#loan.end();
    const cause = result.status === "rejected" ? result.reason : undefined;
    if (!this.#shouldCommit) {
      await this.#send("select ''::text").catch((error: unknown) => {
        if (!this.#has(error, sqlstate.ABORTED)) throw new Lost(cause ?? error);
      });
    }
    if (result.status === "rejected") throw cause;
    return result.value;
  }

  /** Whether the error comes from a server that goes on. */
  #isAnswer(error: unknown): boolean {
    return this.#has(error, sqlstate.ANY) && !this.#has(error, sqlstate.OUTAGE, sqlstate.HUNG_UP);
  }

  #has(error: unknown, ...kinds: RegExp[]): boolean {
    return sqlstate.has(this.adapter, error, ...kinds);
  }

  async #query(sql: string, rows?: object[]): Promise<(string | null)[][]> {
    try {
      return await this.#send(sql, rows ? [JSON.stringify(rows)] : []);
    } catch (error) {
      if (this.#has(error, sqlstate.BAD_VALUE, sqlstate.CONFLICT)) throw error;
      throw new Unavailable(sqlstate.explain(this.adapter, error));
    }
  }

  async #send(sql: string, values: string[] = []): Promise<(string | null)[][]> {
    if (!this.#own) throw new Error("the connection is closed");
    return textRows(this.#own, sql, values);
  }
}

/** The row begins with the columns of {@link KEY}. */
function identityOf([consumer_group, topic, source, id]: (string | null)[]): string {
  return identity({ consumer_group, topic, source, id } as InboxKey);
}
