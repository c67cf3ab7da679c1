// The reads of one handler call. A failed read decides the outcome, so that no handler commits what it made of it.

import { RequestError } from "./errors.js";
import type { Outcome } from "./protocol.js";
import type { Request } from "./link.js";
import type { Steps } from "./steps.js";

/** A read gets half the timeout of its handler, so that an outage uses no attempt, but at least this time. */
const READ_MS_MIN = 1_000;
const ASK_GONE = "T0318";
export const NOT_FOUND = "T0301";

export interface ReadHost {
  readonly service: string;
  read<T>(request: Request, timeoutMs: number): Promise<T>;
}

interface ReadingCall {
  readonly signal: AbortSignal;
  readonly timeoutMs: number;
  readonly isOverdue?: boolean;
}

export class CallReader {
  failure: { outcome: Outcome["outcome"]; error: Error } | undefined;

  constructor(
    private readonly host: ReadHost,
    private readonly call: ReadingCall,
    private readonly cx?: { readonly usedSteps: Steps | undefined },
  ) {}

  get service(): string {
    return this.host.service;
  }

  /** `goneCode` is the error code that says that what is read no longer exists. */
  async read<T>(request: Request, goneCode: string = ASK_GONE): Promise<T> {
    const { signal, timeoutMs, isOverdue } = this.call;
    // A handler that has outlasted its timeout may need this read to record its finished work.
    const sent = isOverdue ? request : { ...request, signal };
    try {
      return await this.host.read<T>(sent, Math.max(timeoutMs / 2, READ_MS_MIN));
    } catch (cause) {
      // A handler with steps might compensate for an error that its retry does not see.
      const steps = this.cx?.usedSteps;
      if (steps && signal.aborted) return steps.abandonCaller();
      if (!(cause instanceof RequestError)) throw cause;
      // What is gone does not come back, so its key must not wait for it.
      const outcome = cause.code === goneCode ? "unstorable" : "unavailable";
      const error = this.fail(outcome, "cannot read from the store", cause);
      if (steps) return steps.abandonCaller();
      throw error;
    }
  }

  /** Sets the outcome of the call, and returns the error for its handler. */
  fail(outcome: Outcome["outcome"], message: string, cause?: unknown): Error {
    const error = new Error(message, { cause });
    this.failure ??= { outcome, error };
    this.cx?.usedSteps?.fail(this.failure);
    return error;
  }
}
