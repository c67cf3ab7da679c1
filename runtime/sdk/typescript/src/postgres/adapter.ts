// The interface between the library and a driver or an ORM.

/** Runs SQL in a transaction. `within` takes one, and a `pg` client is one. */
export interface Queryable {
  /**
   * Runs one statement, with the values of `$1` and `$2`. All parameters and all columns are text. A row is an
   * array, or an object with the columns in their order, under any names.
   */
  query(sql: string, values: string[]): PromiseLike<{ rows: readonly unknown[] }>;
}

/** Runs the library's statements in an inbox transaction. */
export interface Session extends Queryable {
  /**
   * Runs statements without parameters in one round trip, and returns the first statement's rows. It is called once,
   * before any other statement, so an adapter may send its `begin` with them. Without it, each is a `query`.
   */
  start?(statements: string[]): PromiseLike<{ rows: readonly unknown[] }>;
}

/** Adapts a driver's or ORM's transactions for the inbox. `Db` is the type of `cx.db`. */
export interface Adapter<Db> {
  /**
   * Begins a transaction, and calls `work` once, with the value of `cx.db` and with a way to run the library's
   * statements. If `work` resolves, it commits, and rejects if that fails. Otherwise it rolls back.
   */
  transact(work: (db: Db, own: Session) => Promise<void>, loan: Loan): PromiseLike<unknown>;
  /**
   * Returns the SQLSTATE of a PostgreSQL error, such as `40001`. It is needed unless such errors, or their causes, have
   * the fields `code` and `severity`. Without it, they would look like a lost connection.
   */
  sqlstate?(error: unknown): string | undefined;
}

/** A handler's right to use its transaction. A handler may keep running after it loses that right. */
export interface Loan {
  /**
   * Call this before each `cx.db` statement, but not before the library's own.
   *
   * @throws {TransactionError} if the transaction has ended for the handler, or the statement would end it.
   * @throws {Fatal} inside a step.
   */
  check(sql: string): void;
  /** Aborted on a timeout or a lost lease. `work` then rejects, and an adapter may close the connection immediately. */
  readonly signal: AbortSignal;
}
