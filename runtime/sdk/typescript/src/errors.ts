// The errors that handlers throw, and the errors that the library throws.

import { inspect, utf8Length } from "#platform";
import { type Duration, millis } from "./time.js";

/** Throw this from a handler to dead-letter the event immediately. Any other error retries it. */
export class Fatal extends Error {
  override readonly name: string = "Fatal";
}

/**
 * A step failed permanently: its call threw `Fatal`, or its retry policy is exhausted. The failure is recorded and
 * every attempt sees it, so a handler can catch it and compensate in later steps.
 *
 * If it ends the handler before another step has started, a stateful key pauses by default, a stateless event becomes a
 * dead letter, and a redrive retries the step. If it is rethrown after a compensation, the event becomes a dead letter.
 */
export class StepFailed extends Fatal {
  override readonly name: string = "StepFailed";
  /** A call timed out or was interrupted, so its effect may have happened. */
  readonly outcomeUnknown: boolean;

  constructor(
    /** The name of the step. */
    readonly step: string,
    /** The recorded error message. */
    readonly text: string,
    options: { outcomeUnknown?: boolean } = {},
  ) {
    super(`the step "${step}" failed: ${text}`);
    this.outcomeUnknown = options.outcomeUnknown ?? false;
  }
}

/**
 * The event or workflow run was cancelled before this step or wait finished. Compensate in later steps, and then
 * rethrow this error.
 */
export class StepCancelled extends StepFailed {
  override readonly name = "StepCancelled";

  constructor(
    step: string,
    /** If a workflow was waiting for an ask: each request's reply or `AskFailed`, in order. */
    readonly results: readonly unknown[] = [],
  ) {
    super(step, "the event was cancelled", { outcomeUnknown: true });
  }
}

/** A workflow's request ended without a reply. `step` is the ask's name. Compensate as for any `StepFailed`. */
export class AskFailed extends StepFailed {
  override readonly name = "AskFailed";

  constructor(
    step: string,
    /** How the request ended. `outcomeUnknown` is set unless this is `failed`, `dead_letter` or `no_reply`. */
    readonly outcome:
      | "failed"
      | "dead_letter"
      | "no_reply"
      | "timeout"
      | "expired"
      | "cancelled"
      | "unavailable"
      | "erased"
      | (string & {}),
    text = `the request ended with the outcome ${outcome}`,
    /** Each request's reply or `AskFailed`, in order. */
    readonly results: readonly unknown[] = [],
  ) {
    super(step, text, { outcomeUnknown: !["failed", "dead_letter", "no_reply"].includes(outcome) });
    // The list contains this error, and a cycle would break loggers that use JSON.stringify.
    Object.defineProperty(this, "results", { enumerable: false });
    this.message = `the ask "${step}" failed: ${text}`;
  }
}

/** A workflow run's status. The last three are final. */
export type RunStatus =
  | "queued"
  | "running"
  | "waiting"
  | "retrying"
  | "paused"
  | "cancelling"
  | "completed"
  | "failed"
  | "cancelled";

/** A workflow run has no result. */
export class RunError extends Error {
  override readonly name = "RunError";

  constructor(
    message: string,
    /** Unless it is `failed`, `cancelled` or `unknown`, the wait timed out and the run continues. */
    readonly status: Exclude<RunStatus, "completed"> | "unknown",
  ) {
    super(message);
  }
}

/** The library refuses an emitted event, a timer, a reply, an ask, an entry, a change or a step. With `pause_key`, that pauses the key. */
export class Unstorable extends Fatal {}

/** The code does not fit what was recorded. A workflow run then waits for code that does. */
export class Diverged extends Unstorable {}

/** Throw this from a handler to settle the event and discard its changes, without a retry or a dead letter. */
export class Skip extends Error {
  override readonly name = "Skip";
}

/**
 * Throw this from a handler to redeliver the event after a delay. It does not use an attempt, up to the `waitLimit`.
 */
export class RetryIn extends Error {
  override readonly name = "RetryIn";
  readonly delayMs: number;

  constructor(delay: Duration, message = "the handler asked to wait", options?: ErrorOptions) {
    super(message, options);
    this.delayMs = millis(delay);
  }
}

/**
 * Throw this from a handler when a dependency is down. The event is redelivered every few seconds without using an
 * attempt, for as long as the outage lasts. `tidings status` shows the message.
 */
export class Unavailable extends Error {
  override readonly name = "Unavailable";
}

/** A database transaction is missing or ended too early, or the tidings tables do not exist. */
export class TransactionError extends Error {
  override readonly name = "TransactionError";
}

/** A service definition contradicts itself or exceeds a limit. */
export class PlanError extends Error {
  override readonly name = "PlanError";
}

/** A value does not match its schema, or cannot be represented in JSON. The message names the field. */
export class DataError extends Error {
  override readonly name = "DataError";
}

/** An error response, in the form of RFC 9457. */
export interface Problem {
  detail: string;
  retry: RequestError["retry"];
  status?: number;
  code?: string;
  help?: string;
  retry_after_ms?: number;
  line?: number;
  errors?: { pointer: string; detail: string }[];
}

/** The code of a retry whose first attempt the cluster may have forgotten. */
const IDS_FORGOTTEN = "T0139";
const ID_IN_USE = "T0147";

/** A node rejected the request, or no node responded in time. */
export class RequestError extends Error {
  override readonly name: string = "RequestError";
  /** The HTTP status, if there was a response. */
  readonly status: number | undefined;
  /** The stable error code, such as `T0129`, if the response came from a node. */
  readonly code: string | undefined;
  /** The event's invalid fields, such as `#/data/grams`. */
  readonly errors: readonly { pointer: string; detail: string }[];
  readonly retryAfterMs: number;
  /** With `unknown`, the request may have taken effect. With `never`, it will always fail. */
  retry: "never" | "same" | "after_refresh" | "unknown";
  /**
   * The event IDs of a failed publish. A retry with these IDs is deduplicated for as long as the topic remembers them:
   * ten minutes, or less under heavy traffic.
   */
  eventIds: readonly string[] = [];

  constructor(problem: Problem, options?: ErrorOptions) {
    const detail = problem.line ? `line ${problem.line}: ${problem.detail}` : problem.detail;
    super(problem.help ? `${detail} (${problem.help})` : detail, options);
    this.status = problem.status;
    this.code = problem.code;
    this.errors = problem.errors ?? [];
    this.retryAfterMs = problem.retry_after_ms ?? 0;
    this.retry = problem.retry;
  }

  /** Whether the same request may succeed later, or on another node. */
  get isTransient(): boolean {
    if (this.code === IDS_FORGOTTEN) return false;
    return this.status === undefined || this.status >= 500 || [408, 429].includes(this.status);
  }
}

/** An event with another type or key has recently used this ID, so nothing was stored. */
export class IdInUse extends RequestError {
  override readonly name = "IdInUse";
}

/** The error for a node's response. */
export function errorOf(problem: Problem): RequestError {
  return problem.code === ID_IN_USE ? new IdInUse(problem) : new RequestError(problem);
}

/** Whether a running job should wait this error out. Some proxies answer 404 while they have no backend. */
export function isOutage({ isTransient, status, code }: RequestError): boolean {
  return isTransient || (status === 404 && code === undefined);
}

/** A handler, or work that it started, tried to wait for a reply. Nothing was sent. */
export class AskedByHandler extends Error {
  override readonly name = "AskedByHandler";
}

/** An `ask` stored its event, but did not get a usable reply. */
export class AskError extends Error {
  override readonly name = "AskError";

  constructor(
    message: string,
    /**
     * `pending` means that the wait timed out: pass this error to `waitForReply` to keep waiting. `expired` means that
     * the handler took a ticket, but nobody answered it in time. `cancelled` means that the event was cancelled, and
     * `failed` that a workflow run failed or rejected the request.
     */
    readonly outcome:
      | "pending"
      | "no_reply"
      | "dead_letter"
      | "failed"
      | "expired"
      | "cancelled"
      | "unavailable"
      | (string & {}),
    readonly eventId: string,
    /** The offset of the stored event. */
    readonly offset: number,
    options?: ErrorOptions,
  ) {
    super(message, options);
  }
}

const ERROR_CHARS_MAX = 2_000;
const CAUSES_MAX = 8;
const TRACE_BYTES_MAX = 16 << 10;
const TRACE_GAP = "\n[the middle of this trace is left out]\n";

/** The text that operators see for anything thrown: its message, followed by its causes. */
export function describe(thrown: unknown): string {
  let text = messageOf(thrown);
  for (const message of causes(thrown).map(messageOf)) {
    if (!text.includes(message)) text += `: ${message}`;
  }
  return text.slice(0, ERROR_CHARS_MAX).toWellFormed();
}

/** The stack of an error and those of its causes, in at most 16 KiB. */
export function traceOf(error: Error): string {
  const trace = causes(error).map(stackOf).join("\nCaused by: ").toWellFormed();
  let cut = trace;
  for (let nKept = TRACE_BYTES_MAX / 2; utf8Length(cut) > TRACE_BYTES_MAX;) {
    nKept = Math.floor(Math.min(nKept, trace.length / 2) * 0.95);
    cut = (trace.slice(0, nKept) + TRACE_GAP + trace.slice(-nKept)).toWellFormed();
  }
  return cut;
}

/** A stack lacks a message that was set later, and in some runtimes any message. */
function stackOf(thrown: unknown): string {
  const message = messageOf(thrown);
  if (!(thrown instanceof Error)) return message;
  const stack = String(thrown.stack ?? "");
  return stack.includes(message) ? stack : `${thrown.name}: ${message}\n${stack}`.trimEnd();
}

/** Anything thrown, and its first few causes. */
export function causes(thrown: unknown): unknown[] {
  const chain = [thrown];
  while (chain.length <= CAUSES_MAX && thrown instanceof Error) {
    thrown = thrown instanceof AggregateError ? thrown.errors[0] : thrown.cause;
    if (thrown !== undefined) chain.push(thrown);
  }
  return chain;
}

function messageOf(thrown: unknown): string {
  if (thrown instanceof Error) return String(thrown.message || thrown.name);
  return typeof thrown === "string" ? thrown : inspect(thrown);
}
