// Lets a handler use its transaction only while that is open, and keeps it from ending the transaction.

import { TransactionError } from "../errors.js";
import type { Loan } from "./adapter.js";

const QUOTED_OR_COMMENT = /'[^']*'|"[^"]*"|\$([a-z_]\w*|)\$[^]*?\$\1\$|--.*|\/\*[^]*?\*\//gi;
/** After a semicolon, `end` may also close the body of a function. */
const TRANSACTION_CONTROL =
  /^\s*(begin|start|end)\b|(^|;)\s*(commit|abort|rollback(?!\s+(work\s+|transaction\s+)?to\b))\b/i;
export const ENDED =
  "the transaction in cx.db has ended; a handler must not begin, commit or roll back, but can use a savepoint to undo part of its work";

export class HandlerLoan implements Loan {
  readonly #controller = new AbortController();
  #hasEnded = false;

  /** `guard` throws if the running code may not use the transaction. */
  constructor(private readonly guard: () => void) {}

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  check(sql: string): void {
    this.guard();
    // After such a statement, each further statement would commit by itself.
    if (TRANSACTION_CONTROL.test(sql.replace(QUOTED_OR_COMMENT, " "))) this.end();
    if (this.#hasEnded) throw new TransactionError(ENDED);
  }

  end(): void {
    this.#hasEnded = true;
  }

  /** Ends the loan, and throws if the handler has done that already. */
  takeBack(): void {
    this.check("");
    this.end();
  }

  abort(): void {
    this.end();
    this.#controller.abort();
  }
}
