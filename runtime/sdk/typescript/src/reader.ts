// The reads of one handler call. A failed read decides the outcome, so that no handler commits what it made of it.

import { RequestError } from "./errors.js";
import type { Outcome } from "./protocol.js";
import type { Request } from "./link.js";

/** A read gets half the timeout of its handler, so that an outage uses no attempt, but at least this time. */
const READ_MS_MIN = 1_000;
const ASK_GONE = "T0318";

export interface ReadHost {
  readonly service: string;
  read<T>(request: Request, timeoutMs: number): Promise<T>;
}

interface ReadingCall {
  readonly signal: AbortSignal;
  readonly timeoutMs: number;
}

export class CallReader {
  failure: { outcome: Outcome["outcome"]; error: Error } | undefined;

  constructor(
    private readonly host: ReadHost,
    private readonly call: ReadingCall,
  ) {}

  get service(): string {
    return this.host.service;
  }

  async read<T>(request: Request): Promise<T> {
    const { signal, timeoutMs } = this.call;
    try {
      return await this.host.read<T>({ ...request, signal }, Math.max(timeoutMs / 2, READ_MS_MIN));
    } catch (cause) {
      if (!(cause instanceof RequestError)) throw cause;
      // An ask that is gone does not come back, so its key must not wait for it.
      const outcome = cause.code === ASK_GONE ? "unstorable" : "unavailable";
      throw this.fail(outcome, "cannot read from the store", cause);
    }
  }

  /** Sets the outcome of the call, and returns the error for its handler. */
  fail(outcome: Outcome["outcome"], message: string, cause?: unknown): Error {
    const error = new Error(message, { cause });
    this.failure ??= { outcome, error };
    return error;
  }
}
