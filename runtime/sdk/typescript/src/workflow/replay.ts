// One call of a workflow function: it finds operations by name, enforces the rules, and decides where the call stops.

import type { AsyncLocalStorage } from "node:async_hooks";
import { builtin, utf8Length } from "#platform";
import { StepPromise } from "../active-step.js";
import { Fatal, Skip, StepCancelled, StepFailed, Unstorable } from "../errors.js";
import { type Json, copy } from "../json.js";
import type {
  Activation,
  NewRecord,
  NewWait,
  OpenWait,
  Operation,
  RunRecord,
  SignalReply,
  StoredStep,
} from "../protocol.js";
import { type AnyStepOptions, NAME_BYTES_MAX, type Steps } from "../steps.js";
import { nextTurn } from "../time.js";

/** The node checks this only at a wait, which an endless loop may never reach. */
const RECORDS_MAX = 10_000;

/** Why a call has stopped. Nothing commits after `aborted`. */
export type Stop =
  | { kind: "returned"; value: unknown }
  | { kind: "threw"; error: unknown }
  | { kind: "waiting"; wait: NewWait }
  | { kind: "continued"; input: Json }
  | { kind: "aborted"; error: unknown };

/** The name of the enclosing `once`. It is set on first use, because each such storage slows all promises. */
let inOnce: AsyncLocalStorage<string> | undefined;

export class Replay {
  readonly replies: SignalReply[] = [];
  /** It is `raised` once the function has seen it. */
  cancellation: "requested" | "raised" | undefined;
  /** The wait at which the run was suspended, until the function reaches it. */
  #unreachedWait: OpenWait | undefined;
  /** The operations that the function has reached, in that order. */
  readonly #reached = new Set<string>();
  /** The new records, except those of steps. */
  readonly #added = new Map<string, NewRecord>();
  /** The failures after which the function has started nothing. */
  readonly #unhandled = new Set<string>();
  readonly #runningOnces = new Set<string>();
  readonly #stopped = Promise.withResolvers<Stop>();
  #hasStopped = false;
  #controller: AbortController | undefined;
  /** Describes the wait that is being resolved. */
  #pendingWait: string | undefined;
  /** Whether steps and asks may be a compensation, which a cancellation must not interrupt. */
  #isShielded = false;
  /** How many sleeps and receives the function has reached. Each ends a compensation. */
  #nPauses = 0;
  #nNew = 0;

  constructor(
    readonly activation: Activation,
    private readonly records: ReadonlyMap<string, RunRecord>,
    private readonly steps: Steps,
  ) {
    this.#unreachedWait = activation.wait;
    if (activation.cancelling) this.cancellation = "requested";
    else if ([...records.values()].some(({ state }) => state === "cancelled"))
      this.cancellation = "raised";
  }

  /** Whether the next unfinished operation should raise the run's cancellation. */
  get isCancelling(): boolean {
    return this.cancellation === "requested" && !this.#unreachedWait && !this.#isShielded;
  }

  /** Whether the run had already come further than the function is now. */
  get isBehind(): boolean {
    return this.#unreachedWait !== undefined || this.steps.unreached.length > 0;
  }

  /** Aborted once the function has stopped and its steps have ended. */
  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
  }

  /** Calls the function, and resolves when it has stopped and none of its steps is running. */
  async call(work: () => unknown): Promise<Stop> {
    new Promise((resolve) => resolve(work())).then(
      (value) => this.#end({ kind: "returned", value }),
      (error: unknown) => this.#end({ kind: "threw", error }),
    );
    const stop = await this.#stopped.promise;
    await this.steps.ending;
    this.#controller?.abort();
    return stop;
  }

  /** Stops the call. From now on, the function has no effect. */
  stop(stop: Stop): Promise<never> {
    this.#hasStopped = true;
    this.#stopped.resolve(stop);
    this.steps.enclosing?.markStuck();
    return new Promise(() => {});
  }

  /** Fails the attempt with an error that the function cannot catch. */
  abort(error: unknown): Promise<never> {
    if (error instanceof Unstorable) this.steps.fail({ outcome: "unstorable", error });
    return this.stop({ kind: "aborted", error });
  }

  /** `isValue` marks a recorded value such as the time, which is neither cancelled nor a compensation. */
  step(
    name: string,
    call: (key: string) => unknown,
    options?: AnyStepOptions,
    isValue = false,
  ): Promise<unknown> {
    const isInner = this.steps.enclosing !== undefined;
    // Inner steps continue, so that the step around them can finish.
    if (this.#hasStopped && !isInner) return this.#ignore();
    try {
      this.#checkStart(`the step "${name}"`);
      const record = this.#reach(name, "step");
      // A replayed step skips its inner steps, so their names never appear as reached.
      if (record && isInner && !this.#unreachedWait) throw repeated(name);
      if (!isValue && !isInner) this.#unhandled.clear();
      const nPauses = this.#nPauses;
      return this.steps.run(name, call, options, {
        keyPrefix: this.activation.key_prefix,
        recorded: record && asStep(record),
        isCancelled: this.isCancelling && !isValue && !isInner,
        isValue,
        // A sibling's failure can surface after the function has moved on.
        onFailure: (failure) => !isInner && nPauses === this.#nPauses && this.noteFailure(failure),
        onSkip: (error) => this.stop({ kind: "threw", error }),
      });
    } catch (error) {
      return this.abort(error);
    }
  }

  /** Runs a `once`, whose `work` gets its earlier record. */
  async once<T>(name: string, work: (record: RunRecord | undefined) => T | Promise<T>): Promise<T> {
    if (this.#hasStopped) return this.#ignore();
    try {
      this.#checkStart(`"${name}"`);
      this.steps.forbid(`run "${name}"`);
      const record = this.#reach(name, "once");
      this.#unhandled.clear();
      const result = work(record);
      if (!(result instanceof Promise)) return result;
      this.#runningOnces.add(name);
      return await result;
    } catch (error) {
      return this.abort(uncatchable(error, `the once "${name}"`));
    } finally {
      this.#runningOnces.delete(name);
    }
  }

  /** Calls the user's part of a `once`, which must not start other operations. */
  async inside(name: string, call: () => unknown): Promise<unknown> {
    const step = this.steps.unsettled;
    if (step)
      throw new Unstorable(
        `the once "${name}" began while the step "${step.name}" was running, so a retry might reorder it; await all steps first`,
      );
    this.#runningOnces.add(name);
    return (inOnce ??= new (builtin("node:async_hooks").AsyncLocalStorage)()).run(name, call);
  }

  /**
   * Runs a wait. Without a record, `resolve` ends the wait or stops the call; it gets the open wait if the run was
   * suspended here. `read` turns the record into the wait's result, or throws its `StepFailed`. A wait that `isEmpty`
   * succeeds at once, and leaves no record.
   */
  wait<T>(
    name: string,
    kind: Operation,
    resolve: (open: OpenWait | undefined) => RunRecord | Promise<RunRecord>,
    read: (record: RunRecord) => T,
    isEmpty = false,
  ): Promise<T> {
    const subject = `the ${kind} "${name}"`;
    return this.alone(subject, async (yieldOnce) => {
      const record = this.#reach(name, kind);
      this.#unhandled.clear();
      if (kind !== "ask") {
        this.#isShielded = false;
        this.#nPauses += 1;
      }
      const open = this.#unreachedWait?.name === name ? this.#unreachedWait : undefined;
      if (open) this.#unreachedWait = undefined;
      else if (record || isEmpty) return read(record ?? { name, kind, state: "succeeded" });
      this.checkCaughtUp(subject);
      await yieldOnce();
      // An open sleep or ask that has ended has its record already.
      return read(record ?? (await resolve(open)));
    });
  }

  /** Runs an operation beside which nothing else may run. `yieldOnce` gives the function a turn to break that rule. */
  alone<T>(subject: string, work: (yieldOnce: () => Promise<void>) => Promise<T>): Promise<T> {
    if (this.#hasStopped || this.steps.isOver) return this.#ignore();
    let isAwaited = false;
    const yieldOnce = async () => {
      await nextTurn();
      if (this.#hasStopped) return this.#ignore();
      if (!isAwaited) throw new Unstorable(`${subject} is not awaited; add the missing await`);
    };
    const promise = new StepPromise(async (resolve, reject) => {
      try {
        this.#checkStart(subject);
        const [running = this.steps.unsettled?.name] = this.#runningOnces;
        if (running !== undefined)
          throw new Unstorable(
            `${subject} began while "${running}" was running; a wait cannot overlap or be inside a step or a once, so await that first`,
          );
        this.#pendingWait = subject;
        const value = await work(yieldOnce);
        this.#pendingWait = undefined;
        resolve(value);
      } catch (error) {
        if (!(error instanceof StepFailed)) return void this.abort(error);
        this.#pendingWait = undefined;
        this.noteFailure(error);
        reject(error);
      }
    });
    promise.catch(() => {});
    promise.onAwait = () => (isAwaited = true);
    return promise as Promise<T>;
  }

  add(record: NewRecord): void {
    this.#added.set(record.name, record);
  }

  /** Lets a cancelled run end although its function fails before the open wait. */
  cancelUnreachedWait(): void {
    if (!this.#unreachedWait) return;
    const { name, kind } = this.#unreachedWait;
    if (!this.records.has(name)) this.add({ name, kind, cancelled: true });
  }

  /** The function is about to see this failure. */
  noteFailure(failure: StepFailed): void {
    if (this.#hasStopped) return;
    this.#isShielded = true;
    if (failure instanceof StepCancelled) this.cancellation = "raised";
    else this.#unhandled.add(failure.step);
  }

  isUnhandled(error: unknown): boolean {
    return error instanceof StepFailed && this.#unhandled.has(error.step);
  }

  /** Throws unless the function has reached the wait at which the run was suspended. */
  checkCaughtUp(subject: string): void {
    if (!this.#unreachedWait) return;
    const { kind, name } = this.#unreachedWait;
    throw new Unstorable(
      `it is suspended at the ${kind} "${name}", but the function reached ${subject} instead; restore that wait, and guard the change with wf.patched`,
    );
  }

  /** This event's records in the order in which they began, followed by the steps that the function has not reached. */
  newRecords(): NewRecord[] {
    const records = new Map(this.#added);
    for (const { name } of this.steps.finished)
      if (!this.records.has(name)) records.set(name, { name, kind: "step" });
    return [...new Set([...this.#reached, ...records.keys()])].flatMap(
      (name) => records.get(name) ?? [],
    );
  }

  #end(stop: Stop): void {
    if (this.#hasStopped) return;
    const [once] = this.#runningOnces;
    const pending = once === undefined ? this.#pendingWait : `the once "${once}"`;
    if (pending)
      return void this.abort(
        new Unstorable(`the function ended during ${pending}; add the missing await`),
      );
    if (stop.kind === "returned") this.steps.checkAwaited();
    void this.stop(stop);
  }

  /** For an operation that begins after the call has stopped, or in a suspended attempt. */
  #ignore(): Promise<never> {
    return this.stop({ kind: "aborted", error: this.steps.suspension?.error });
  }

  #checkStart(subject: string): void {
    const once = inOnce?.getStore();
    if (once !== undefined && this.#runningOnces.has(once))
      throw new Unstorable(
        `${subject} began inside the once "${once}", which a replay skips; move it outside`,
      );
    if (this.#pendingWait)
      throw new Unstorable(
        `${subject} began during ${this.#pendingWait}, but a run waits for one thing at a time; await each in turn, or use askAll, or receive with several types and a timeout`,
      );
  }

  /** Claims a name, and returns its record if an earlier event has finished it. */
  #reach(name: string, kind: Operation): RunRecord | undefined {
    const nBytes =
      typeof name === "string" && name.isWellFormed()
        ? utf8Length(name.replace(/\/reply$/, ""))
        : 0;
    if (nBytes < 1 || nBytes > NAME_BYTES_MAX)
      throw new Unstorable(
        `a ${kind} has an invalid name; pass a string of 1 to ${NAME_BYTES_MAX} bytes first`,
      );
    if (this.#reached.has(name)) throw repeated(name);
    this.#reached.add(name);
    const record = this.records.get(name);
    const { wait } = this.activation;
    const earlier = record ?? (wait?.name === name ? wait : undefined);
    const earlierKind = earlier?.kind ?? (this.steps.hasFinished(name) ? "step" : kind);
    if (earlierKind !== kind)
      throw new Unstorable(
        `"${name}" was recorded as ${earlierKind}, but is now used for ${kind}; choose a new name, and guard the change with wf.patched`,
      );
    if (!record && this.records.size + ++this.#nNew > RECORDS_MAX)
      throw new Unstorable(
        `its journal is full at ${RECORDS_MAX} records; call wf.continueAsNew in long loops`,
      );
    return record;
  }
}

/** `Fatal` and `Skip` would end the run, and so commit whatever a callback had changed before it threw. */
export function uncatchable(cause: unknown, subject: string): unknown {
  if (cause instanceof Unstorable || !(cause instanceof Fatal || cause instanceof Skip))
    return cause;
  return new Unstorable(
    `${subject} threw ${cause.name}; return a value, and throw in the workflow function instead`,
    { cause },
  );
}

/** A record in the form in which steps replay it. The function may change its value, so that is a copy. */
function asStep({
  name,
  state,
  value = null,
  error,
  input_hash,
  outcome_unknown,
}: RunRecord): StoredStep {
  const step = { name, input_hash, outcome_unknown, started_ms: 0, duration_ms: 0, attempt: 0 };
  if (state === "succeeded") return { ...step, state, result: copy(value) };
  return { ...step, state: state === "cancelled" ? state : "failed", error, handled: true };
}

function repeated(name: string): Error {
  return new Unstorable(
    `the name "${name}" is used twice; give each step and wait its own name, such as one with the loop index`,
  );
}
