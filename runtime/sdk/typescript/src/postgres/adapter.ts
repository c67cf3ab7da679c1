// The interface between the library and a driver or an ORM.

/** Runs SQL in a transaction. `within` takes one, and a client of `pg` is one. */
export interface Queryable {
  /**
   * Runs one statement, with the values of `$1` and `$2`. All parameters and all columns are text. A row is an
   * array, or an object with the columns in their order, under any names.
   */
  query(sql: string, values: string[]): PromiseLike<{ rows: readonly unknown[] }>;
}

/** Runs the statements of the library in a transaction of the inbox. */
export interface Session extends Queryable {
  /**
   * Runs statements without values in one round trip, and gives the rows of the first. It is called once, before
   * any other statement, so an adapter may send its `begin` with them. Without it, each is a `query`.
   */
  start?(statements: string[]): PromiseLike<{ rows: readonly unknown[] }>;
}

/** Makes the transactions of a driver or an ORM usable for the inbox. `Db` is the type of `cx.db`. */
export interface Adapter<Db> {
  /**
   * Begins a transaction, and calls `work` once, with the value of `cx.db` and with a way to run the statements
   * of the library. If `work` resolves, it commits, and rejects if that fails. Otherwise it rolls back.
   */
  transact(work: (db: Db, own: Session) => Promise<void>, loan: Loan): PromiseLike<unknown>;
  /**
   * The SQLSTATE of an error that PostgreSQL has sent, such as `40001`. It is needed unless such errors, or their
   * causes, have the fields `code` and `severity`. Without it, they would look like a lost connection.
   */
  sqlstate?(error: unknown): string | undefined;
}

/** The right of a handler to use its transaction. A handler may run on after it has lost that right. */
export interface Loan {
  /**
   * Call this before each statement of `cx.db`, but not before those of the library.
   *
   * @throws {TransactionError} if the transaction has ended for the handler, or the statement would end it.
   * @throws {Fatal} inside a step.
   */
  check(sql: string): void;
  /** Aborts at a timeout or a lost lease. `work` then rejects, and an adapter may close the connection at once. */
  readonly signal: AbortSignal;
}
