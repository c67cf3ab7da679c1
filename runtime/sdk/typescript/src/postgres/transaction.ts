// A client from the pool, with the statements that come before and after a handler in its transaction.

import { TransactionError, Unavailable } from "../errors.js";
import type { PgPoolClient } from "../postgres.js";
import { type InboxKey, identity } from "./emitted.js";
import { Loan } from "./loan.js";
import { INSERT, type Row } from "./outbox.js";
import * as sqlstate from "./sqlstate.js";

/**
 * The timeouts free the locks of a process that hangs, and end a statement whose connection was cut. An
 * acknowledged commit must survive a crash.
 */
const configure = (ms: number) => `
  select set_config('idle_in_transaction_session_timeout', '${ms}', true),
    case when current_setting('statement_timeout')::interval not between '1ms' and '${ms}ms'
      then set_config('statement_timeout', '${ms}', true) end,
    case when current_setting('synchronous_commit') = 'off'
      then set_config('synchronous_commit', 'on', true) end`;
/**
 * A commit evaluates this cursor and fails, so nobody can commit the inbox row without the emitted events.
 * Closing the cursor succeeds only in the same transaction, and only if that has not failed.
 */
const GUARD = `
  declare tidings_guard cursor with hold for
  select ('a handler must not commit; tidings does that' || left(random()::text, 0))::int`;
const CLOSE_GUARD = "close tidings_guard";

const KEY = "consumer_group, topic, source, id";
const GIVEN = "json_populate_recordset(null::tidings.inbox, $1::text::json) as given";
/** The order keeps two batches from waiting for each other. */
const CLAIM = `
  insert into tidings.inbox (${KEY}) select ${KEY} from ${GIVEN} order by ${KEY}
  on conflict (${KEY}) do nothing returning ${KEY}`;
const READ = `select ${KEY}, inbox.reply::text from tidings.inbox join ${GIVEN} using (${KEY})`;
const REPLY = `
  update tidings.inbox set reply = (given.reply #>> '{}')::json from ${GIVEN}
  where (inbox.consumer_group, inbox.topic, inbox.source, inbox.id)
    = (given.consumer_group, given.topic, given.source, given.id)`;
const EMIT = `with emitted as (${INSERT}) select name from tidings.relay`;

const TIMEOUT_MS_MAX = 2 ** 31 - 1;

export interface InboxRow extends InboxKey {
  /** As JSON. */
  reply: string | null;
}

/** Its methods throw `Unavailable` for each error that is not the fault of the event. */
export class Transaction {
  readonly loan: Loan;
  #hasCommitted = false;
  #isReleased = false;

  constructor(private readonly client: PgPoolClient) {
    this.loan = new Loan(client);
  }

  async begin(timeoutMs: number): Promise<void> {
    await this.#query(`begin; ${configure(Math.min(timeoutMs, TIMEOUT_MS_MAX))}; ${GUARD}`);
  }

  /** Returns the identities of the new keys. It waits for other transactions that have claimed them. */
  async claim(keys: InboxKey[]): Promise<Set<string>> {
    return new Set((await this.#query<InboxKey>(CLAIM, keys)).map(identity));
  }

  /** Unlike a read, a claim waits for a commit that is under way. */
  async isHandled(key: InboxKey): Promise<boolean> {
    await this.#query("savepoint probe");
    const claimed = await this.claim([key]);
    await this.#query("rollback to probe");
    return claimed.size === 0;
  }

  /** The column `reply` of these rows, by their identities. */
  async read(keys: InboxKey[]): Promise<Map<string, string | null>> {
    const rows = keys.length > 0 ? await this.#query<InboxRow>(READ, keys) : [];
    return new Map(rows.map((row) => [identity(row), row.reply]));
  }

  /** Proves that the handler has left the transaction alive. An error is its fault. */
  async endHandler(): Promise<void> {
    this.loan.takeBack();
    try {
      await this.client.query(CLOSE_GUARD);
    } catch (error) {
      if (!sqlstate.has(error, sqlstate.ABORTED)) throw error;
      throw new TransactionError(
        "the handler has caught an SQL error, which has aborted its transaction; run such a statement in a savepoint",
      );
    }
  }

  async emit(rows: Row[]): Promise<void> {
    if (rows.length > 0 && (await this.#query(EMIT, rows)).length === 0) {
      throw new Unavailable(
        "no relay would publish the emitted events; add [outbox.NAME] for this database to the settings of the nodes, or give a test node the option `outbox`",
      );
    }
  }

  async reply(rows: InboxRow[]): Promise<void> {
    if (rows.length > 0) await this.#query(REPLY, rows);
  }

  async commit(): Promise<void> {
    await this.client.query("commit");
    this.#hasCommitted = true;
  }

  /** Rolls back, and returns whether that has worked. The pool drops a suspect client. */
  async release(isSuspect: boolean): Promise<boolean> {
    this.loan.end();
    try {
      if (!this.#hasCommitted) await this.client.query("rollback");
      this.#giveBack(isSuspect);
      return true;
    } catch {
      this.cut();
      return false;
    }
  }

  /** Closes the connection at once, also in the middle of a statement. */
  cut(): void {
    this.loan.end();
    this.#giveBack(true);
  }

  #giveBack(isDestroyed: boolean): void {
    if (this.#isReleased) return;
    this.#isReleased = true;
    this.client.release(isDestroyed);
  }

  async #query<Result>(sql: string, rows?: object[]): Promise<Result[]> {
    try {
      return (await this.client.query(sql, rows && [JSON.stringify(rows)])).rows as Result[];
    } catch (error) {
      if (sqlstate.has(error, sqlstate.BAD_VALUE, sqlstate.CONFLICT)) throw error;
      throw new Unavailable(sqlstate.explain(error));
    }
  }
}
