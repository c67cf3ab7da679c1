// Lends a client to a handler, which can use it only inside its transaction.

import { TransactionError } from "../errors.js";
import type { PgPoolClient } from "../postgres.js";

const TRANSACTION_CONTROL =
  /^(\s|--.*\n|\/\*[^*]*\*\/)*(begin|start|commit|end|abort|rollback(?!\s+(work\s+|transaction\s+)?to\b))\b/i;
const ENDED =
  "the transaction in cx.db has ended; a handler must not begin, commit or roll back, and can undo a part of its work with a savepoint";

export class Loan {
  /** The value of `cx.db`. */
  readonly db: PgPoolClient;
  #hasEnded = false;

  constructor(private readonly client: PgPoolClient) {
    const replaced = {
      query: (...args: unknown[]) => this.#query(args),
      // Query builders release a client after each statement.
      release: () => {},
      end: async () => this.end(),
    };
    this.db = new Proxy(client, {
      get: (_, name) => Reflect.get(Object.hasOwn(replaced, name) ? replaced : client, name),
    });
  }

  end(): void {
    this.#hasEnded = true;
  }

  /** Ends the loan, and throws if the handler has done that already. */
  takeBack(): void {
    if (!this.#isOpen) throw new TransactionError(ENDED);
    this.end();
  }

  get #isOpen(): boolean {
    return !this.#hasEnded && this.client.getTransactionStatus?.() !== "I";
  }

  #query(args: unknown[]): unknown {
    const query = typeof args[0] === "string" ? { text: args[0] } : Object(args[0]);
    // After such a statement, each further statement would commit by itself.
    if (TRANSACTION_CONTROL.test(query.text)) this.end();
    if (this.#isOpen) return Reflect.apply(this.client.query, this.client, args);
    const error = new TransactionError(ENDED);
    // The caller of a cursor or a stream expects no promise.
    if (query.submit) throw error;
    const callback = query.callback ?? args.at(-1);
    return typeof callback === "function"
      ? process.nextTick(callback, error)
      : Promise.reject(error);
  }
}
