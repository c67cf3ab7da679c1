// The steps of one handler call: it finds their recorded results, runs the other calls, and records those.
//
// A step costs one request and one hash, or two with an input. It has no timer and no listener of its own.

import { builtin, utf8Length } from "#platform";
import { asStep, enclosingStep } from "./context.js";
import {
  Fatal,
  RequestError,
  StepFailed,
  Unavailable,
  Unstorable,
  describe,
  traceOf,
} from "./errors.js";
import { type Json, isSameJson, parse, stringify, toJson } from "./json.js";
import { compareUtf8 } from "./key.js";
import type { Log } from "./log.js";
import type { LeasedEvent, NewStep, OpenedSteps, Outcome, StoredStep } from "./protocol.js";
import { type Schema, decode, encodeOutput } from "./schema.js";
import { backoffMs, monotonicMs, sleep } from "./time.js";

const NAME_BYTES_MAX = 128;
const RESULT_BYTES_MAX = 256 << 10;
const STEPS_MAX = 1_000;
const BACKOFF_MS_MAX = 500;
/** The part of a drain that is kept for the record of a step and for the report. */
const DRAIN_MARGIN_MS = 250;

/** The place where steps are recorded. Each request makes one try, and rejects with a `RequestError`. */
export interface StepLog {
  openSteps(event: LeasedEvent): Promise<OpenedSteps>;
  /** `step` is the JSON of a {@link NewStep}. The response has a step if another record of its name counts. */
  recordStep(event: LeasedEvent, step: string): Promise<{ step?: StoredStep }>;
  /** Cancels the running call, and releases its event without using an attempt. */
  giveBack?(event: LeasedEvent): void;
}

/** The means by which a test watches steps. */
export interface StepProbe {
  readonly mustCrash: boolean;
  called(service: string, event: LeasedEvent, name: string): void;
  recorded(service: string, event: LeasedEvent, step: NewStep): void;
}

export interface StepHost {
  readonly service: string;
  readonly probe?: StepProbe | undefined;
  /** When the stop of the instance interrupts the running handlers. */
  readonly drainDeadline?: number;
  now(): Date;
}

/** The handler call, as its steps see it. */
export interface SteppingCall {
  readonly stepLog: StepLog;
  readonly isBatch: boolean;
  readonly hasReturned: boolean;
  /** Set once the result of the call no longer counts. */
  readonly cancellation: Error | undefined;
}

export interface AnyStepOptions {
  input?: unknown;
  result?: Schema | undefined;
}

type StepCall = (key: string) => unknown;

type StartedStep = Pick<NewStep, "name" | "started_ms">;

export class Steps {
  /** The first broken rule or refusal. It decides the outcome, even if the handler catches its error. */
  failure: { outcome: Outcome["outcome"]; error: Error } | undefined;
  readonly #names = new Set<string>();
  /** The steps whose calls run or whose records are under way, the newest last. */
  readonly #running: StartedStep[] = [];
  /** With it, the times of the steps agree with each other, whatever happens to the clock of the nodes. */
  readonly #clockOffsetMs: number;
  #opening: Promise<void> | undefined;
  #keyPrefix = "";
  /** The steps of earlier attempts in the order of their records, once they are opened. */
  #earlier: Map<string, StoredStep> | undefined;
  #nRecorded = 0;
  #longestMs = 0;
  /** The steps whose promises are not settled. */
  #nPending = 0;
  /** The requests that have failed, and are being repeated. */
  #nStalled = 0;
  #idle: PromiseWithResolvers<void> | undefined;
  /** Resolves when the last running step has ended. */
  #noneRunning: PromiseWithResolvers<void> | undefined;

  constructor(
    private readonly host: StepHost,
    private readonly call: SteppingCall,
    private readonly cx: { readonly event: LeasedEvent; readonly log: Log },
  ) {
    this.#clockOffsetMs = host.now().getTime() - monotonicMs();
  }

  /** The newest running step. */
  get current(): StartedStep | undefined {
    return this.#running.at(-1);
  }

  /** Whether this call has recorded a step. */
  get hasRecorded(): boolean {
    return this.#nRecorded > 0;
  }

  /** Whether a step waits for the cluster, and not for its call. */
  get isStalled(): boolean {
    return this.#nStalled > 0;
  }

  /** Resolves when no step is pending. It is `undefined` if none is pending now. */
  get ending(): Promise<void> | undefined {
    return this.#nPending > 0 ? (this.#idle ??= Promise.withResolvers()).promise : undefined;
  }

  /** The recorded steps that this call has not reached, if there are any. */
  get unreached(): string[] | undefined {
    if (!this.#earlier?.size) return undefined;
    const earlier = [...this.#earlier.values()];
    const isReached = ({ name }: StoredStep) => this.#names.has(name);
    // A replayed step skips the steps inside it, which were recorded before it.
    const isSkipped = (inner: StoredStep, index: number) =>
      earlier.slice(index + 1).some((outer) => isReached(outer) && ranInside(inner, outer));
    const unreached = earlier.filter((step, index) => !isReached(step) && !isSkipped(step, index));
    return unreached.length > 0 ? unreached.map(({ name }) => name) : undefined;
  }

  run(name: string, call: StepCall, options: AnyStepOptions | undefined): Promise<unknown> {
    const result = this.#run(name, call, options);
    // The handler may still await another step, and an unhandled rejection would end the process.
    result.catch(ignore);
    return result;
  }

  /** Resolves once the earlier events of the key are committed, which an opening ensures. */
  whenEarlierCommitted(): Promise<void> {
    return (this.#opening ??= this.#open());
  }

  async #run(name: string, call: StepCall, options: AnyStepOptions | undefined): Promise<unknown> {
    if (this.call.hasReturned && this.#nPending === 0) {
      const text = `the step "${name}" was not run, because its handler had ended; is an await missing?`;
      this.cx.log.warn(text);
      throw new Error(text);
    }
    this.#nPending += 1;
    try {
      this.#check();
      this.#useName(name);
      const inputHash = this.#hashInput(name, options?.input);
      if (!this.#earlier) await (this.#opening ??= this.#open());
      const step =
        this.#earlier!.get(name) ?? (await this.#perform(name, call, inputHash, options?.result));
      return this.#resultOf(step, inputHash, options?.result);
    } catch (error) {
      if (this.call.hasReturned && !this.failure && !this.call.cancellation) {
        const fields = { step: name, error: describe(error) };
        this.cx.log.warn("a step has failed after its handler had ended", fields);
      }
      throw error;
    } finally {
      if (--this.#nPending === 0) {
        this.#idle?.resolve();
        this.#idle = undefined;
      }
    }
  }

  #useName(name: string): void {
    if (this.call.isBatch) throw this.#refuse("a handler of batches has no steps");
    if (this.cx.event.given_up) {
      throw this.#refuse(
        "a reaction to a dead letter has no steps; let it emit an event that the service handles",
      );
    }
    if (typeof name !== "string" || !name.isWellFormed())
      throw this.#refuse("the name of a step must be a well-formed string");
    const nBytes = utf8Length(name);
    if (nBytes < 1 || nBytes > NAME_BYTES_MAX)
      throw this.#refuse(`the name of a step has ${nBytes} bytes; it needs 1 to ${NAME_BYTES_MAX}`);
    if (this.#names.has(name)) {
      throw this.#refuse(
        `the step "${name}" is used twice in one attempt; give each step its own name`,
      );
    }
    this.#names.add(name);
  }

  #hashInput(name: string, input: unknown): string | undefined {
    if (input === undefined) return undefined;
    try {
      return sha256(canonical(toJson(input, "input"))).slice(0, 16);
    } catch (cause) {
      throw this.#refuse(`cannot encode the input of the step "${name}"`, cause);
    }
  }

  async #open(): Promise<void> {
    const { key_prefix, steps } = await this.#send(() =>
      this.call.stepLog.openSteps(this.cx.event),
    );
    this.#keyPrefix = key_prefix;
    this.#earlier = new Map(steps.map((step) => [step.name, step]));
    this.#longestMs = Math.max(0, ...steps.map((step) => step.duration_ms));
  }

  /** Whether the end of a drain would probably interrupt a new outermost step. */
  get #isTooLate(): boolean {
    const leftMs = (this.host.drainDeadline ?? Infinity) - monotonicMs();
    if (leftMs >= 2 * this.#longestMs + DRAIN_MARGIN_MS) return false;
    const enclosing = enclosingStep();
    return !this.#running.some(({ name }) => name === enclosing);
  }

  /** Cancels the handler once the running steps have recorded their results, and rejects with that cancellation. */
  async #giveBack(): Promise<void> {
    if (this.#running.length > 0) await (this.#noneRunning ??= Promise.withResolvers()).promise;
    this.#check();
    this.call.stepLog.giveBack?.(this.cx.event);
    this.#check();
  }

  /** Runs the call of a step, and returns the record that counts. */
  async #perform(
    name: string,
    call: StepCall,
    input_hash: string | undefined,
    schema: Schema | undefined,
  ): Promise<Performed> {
    const { service, probe } = this.host;
    const { event } = this.cx;
    this.#check();
    if (this.#isTooLate) await this.#giveBack();
    if (this.#earlier!.size + this.#nRecorded + this.#running.length >= STEPS_MAX) {
      throw this.#refuse(
        `the step "${name}" was not run, because an event can have only ${STEPS_MAX} steps; emit an event that continues the work`,
      );
    }
    const started_ms = this.#nowMs();
    const started = { name, started_ms };
    this.#running.push(started);
    try {
      probe?.called(service, event, name);
      let value: unknown;
      let fatal: Fatal | undefined;
      try {
        const key = sha256(`${this.#keyPrefix}\n${name}`).slice(0, 32);
        value = await asStep(name, () => call(key));
      } catch (error) {
        if (!(error instanceof Fatal) || error instanceof Unstorable) throw error;
        fatal = error;
      }
      // The call may have caught the refusal of a step inside it, and then its result is a makeshift.
      this.#check();
      const own: NewStep = {
        name,
        input_hash,
        started_ms,
        duration_ms: this.#nowMs() - started_ms,
      };
      const text = fatal ? JSON.stringify(describe(fatal)) : this.#encode(name, value, schema);
      const field = fatal ? "error" : "result";
      const json = `${JSON.stringify(own).slice(0, -1)},"${field}":${text}}`;
      const { step } = await this.#send(() => this.call.stepLog.recordStep(event, json), name);
      this.#nRecorded += 1;
      this.#longestMs = Math.max(this.#longestMs, own.duration_ms);
      const counting = step ?? Object.assign(own, { [field]: parse(text), fatal });
      probe?.recorded(service, event, counting);
      if (!probe?.mustCrash) return counting;
      throw this.#fail("release", `the test crashes the handler after the step "${name}"`);
    } finally {
      this.#running.splice(this.#running.indexOf(started), 1);
      if (this.#running.length === 0) this.#noneRunning?.resolve();
    }
  }

  #encode(name: string, value: unknown, schema: Schema | undefined): string {
    let text;
    try {
      const json = toJson(value ?? null, "result");
      text = stringify(schema ? withoutUnknownFields(schema, json) : json);
    } catch (cause) {
      throw this.#refuse(unrecordable(name), cause);
    }
    const nBytes = utf8Length(text);
    if (nBytes <= RESULT_BYTES_MAX) return text;
    throw this.#refuse(
      `${unrecordable(name)}: it has ${nBytes} bytes; the limit is ${RESULT_BYTES_MAX}`,
    );
  }

  #resultOf(step: Performed, inputHash: string | undefined, schema: Schema | undefined): unknown {
    const { name, input_hash, result = null, error, fatal } = step;
    // A deploy may add or remove the input of a step, so only two hashes can differ.
    if (input_hash && inputHash && input_hash !== inputHash) {
      throw this.#refuse(
        `the step "${name}" was recorded with another input, so its result does not belong to this call`,
      );
    }
    if (error !== undefined) {
      const failed = new StepFailed(name, error);
      // As a `cause`, it would invite the handler to take a branch that no later attempt takes.
      if (fatal) failed.stack += `\nCaused by: ${traceOf(fatal)}`;
      throw failed;
    }
    try {
      return schema ? decodeResult(schema, result) : result;
    } catch (cause) {
      throw this.#refuse(
        `the recorded result of the step "${name}" does not fit its schema`,
        cause,
      );
    }
  }

  /** Repeats a request until it is answered or the call has ended. `name` is that of the step to record. */
  async #send<T>(request: () => Promise<T>, name?: string): Promise<T> {
    let nFailures = 0;
    try {
      for (;;) {
        try {
          return await request();
        } catch (cause) {
          if (!(cause instanceof RequestError)) throw cause;
          if (!cause.isTransient || cause.status === 507) throw this.#refusalOf(cause, name);
          if (++nFailures === 1) this.#nStalled += 1;
          await sleep(Math.max(cause.retryAfterMs, backoffMs(nFailures - 1, BACKOFF_MS_MAX)));
          this.#check();
        }
      }
    } finally {
      if (nFailures > 0) this.#nStalled -= 1;
    }
  }

  #refusalOf(cause: RequestError, name: string | undefined): Error {
    if (cause.status === 413)
      return this.#refuse(name ? unrecordable(name) : "cannot open the steps", cause);
    const outcome = cause.status === 409 ? "release" : "unavailable";
    return this.#fail(outcome, "the cluster takes no step of this attempt", cause);
  }

  #check(): void {
    const error = this.call.cancellation ?? this.failure?.error;
    if (error) throw error;
  }

  #refuse(message: string, cause?: unknown): Error {
    return this.#fail("unstorable", message, cause);
  }

  /** Sets the outcome of the call, and returns the error for its handler. */
  #fail(outcome: Outcome["outcome"], message: string, cause?: unknown): Error {
    const Class = outcome === "unstorable" ? Unstorable : Unavailable;
    const error = new Class(message, cause === undefined ? undefined : { cause });
    this.failure ??= { outcome, error };
    return error;
  }

  #nowMs(): number {
    return Math.floor(monotonicMs() + this.#clockOffsetMs);
  }
}

/** A record, with the error of its call if that has failed in this attempt. */
type Performed = NewStep & { fatal?: Fatal | undefined };

function ignore(): void {}

function unrecordable(name: string): string {
  return `the step "${name}" has run and its effect has happened, but its result cannot be recorded`;
}

function ranInside(inner: StoredStep, outer: StoredStep): boolean {
  // The call of the outer step may have failed after the inner step, which a later attempt has then replayed.
  if (inner.attempt < outer.attempt) return true;
  return (
    inner.attempt === outer.attempt &&
    inner.started_ms >= outer.started_ms &&
    inner.started_ms + inner.duration_ms <= outer.started_ms + outer.duration_ms
  );
}

/** The response of another system often has more fields than the handler needs, and some may be secret. */
function withoutUnknownFields(schema: Schema, json: Json): Json {
  const output = decodeResult(schema, json);
  if (isSameJson(output, json)) return json;
  try {
    return encodeOutput(schema, output, "result");
  } catch {
    // A transform has no way back, so only the input gives a later attempt the same value.
    return json;
  }
}

/** A result of `undefined` is recorded as `null`, which an optional schema does not take. */
function decodeResult(schema: Schema, json: Json): unknown {
  try {
    return decode(schema, json, "result");
  } catch (error) {
    if (json !== null) throw error;
    return decode(schema, undefined as never, "result");
  }
}

/** The text that all languages hash: without white space, and with keys in the order of their code points. */
function canonical(json: Json): string {
  if (typeof json === "bigint") return String(json);
  if (typeof json !== "object" || json === null) return JSON.stringify(json);
  if (Array.isArray(json)) return `[${json.map(canonical).join(",")}]`;
  const names = Object.keys(json).sort(compareUtf8);
  return `{${names.map((name) => `${JSON.stringify(name)}:${canonical(json[name]!)}`).join(",")}}`;
}

/** It is set on first use, because a program that only publishes may have no such module. */
let hash: typeof import("node:crypto").hash | undefined;

function sha256(text: string): string {
  return (hash ??= builtin("node:crypto").hash)("sha256", text, "hex");
}
