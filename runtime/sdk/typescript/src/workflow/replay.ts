// One call of a workflow function: it finds operations by name, enforces the rules, and decides where the call stops.

import type { AsyncLocalStorage } from "node:async_hooks";
import { builtin } from "#platform";
import type { Delivery } from "../delivery.js";
import { Diverged, Fatal, Skip, StepCancelled, StepFailed, Unstorable } from "../errors.js";
import type { Json } from "../json.js";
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
import type { RunScope } from "../step-caller.js";
import { endOf, isFinished } from "../step-records.js";
import { idempotencyKey, problemOfName } from "../step-values.js";
import type { AnyStepOptions, Steps } from "../steps.js";
import { Guard } from "./guard.js";

/** The node checks this only at a wait, which an endless loop may never reach. */
const RECORDS_MAX = 10_000;

export const TIMER_ADVICE =
  "a timer or Promise.race cannot end a wait; use the wait's timeout option, or wf.select";

/** Why a call has stopped. Nothing commits after `aborted`. */
export type Stop =
  | { kind: "returned"; value: unknown }
  | { kind: "threw"; error: unknown }
  | { kind: "waiting"; waits: NewWait[] }
  | { kind: "continued"; input: Json }
  | { kind: "aborted"; error: unknown };

/** The name of the enclosing `once`. It is set on first use, because each such storage slows all promises. */
let inOnce: AsyncLocalStorage<string> | undefined;

export class Replay {
  readonly steps: Steps;
  readonly guard: Guard;
  readonly replies: SignalReply[] = [];
  /** The branches of the wait at which the run was suspended. */
  readonly openWaits: readonly OpenWait[];
  /** It is `raised` once the function has seen it. */
  cancellation: "requested" | "raised" | undefined;
  /** Describes the wait that is being resolved. */
  pendingWait: string | undefined;
  hasStopped = false;
  /** Describes each handle that the function has not used yet. */
  readonly unused = new Map<object, string>();
  /** The index of each record, by name. */
  readonly #indexes = new Map<string, number>();
  readonly #stepKeys: Map<string, string> | undefined;
  /** The operations that the function has reached. */
  readonly #reached = new Set<string>();
  /** The new records except those of steps, each with the end of the latest step that the function had got. */
  readonly #added: [NewRecord, number][] = [];
  /** The failures after which the function has started nothing. */
  #unhandled: string[] = [];
  readonly #runningOnces: string[] = [];
  readonly #stopped = Promise.withResolvers<Stop>();
  #hasEnded = false;
  #controller: AbortController | undefined;
  /** Whether steps and asks may be a compensation, which a cancellation must not interrupt. */
  #isShielded = false;
  /** How many sleeps and receives the function has reached. Each ends a compensation. */
  #nPauses = 0;
  #nNew = 0;
  #nEmitted = 0;
  #latestEndMs = 0;

  constructor(
    private readonly cx: Delivery,
    readonly activation: Activation,
    private readonly records: readonly RunRecord[],
  ) {
    this.steps = cx.useSteps();
    this.guard = new Guard(cx.event, activation, records, this.#reached, this.steps);
    this.openWaits = activation.wait ? [activation.wait, ...(activation.other_waits ?? [])] : [];
    records.forEach(({ name }, index) => this.#indexes.set(name, index));
    this.#stepKeys = activation.step_keys && new Map(Object.entries(activation.step_keys));
    if (activation.cancelling) this.cancellation = "requested";
  }

  /** Whether the next unfinished operation should raise the run's cancellation. */
  get isCancelling(): boolean {
    return this.cancellation === "requested" && !this.guard.unreachedWait && !this.#isShielded;
  }

  /** Aborted once the function has stopped and its steps have ended. */
  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
  }

  /** Calls the function, and resolves when it has stopped. */
  call(work: () => unknown): Promise<Stop> {
    try {
      Promise.resolve(work()).then(
        (value) => this.#end({ kind: "returned", value }),
        (error: unknown) => this.#end({ kind: "threw", error }),
      );
    } catch (error) {
      this.#end({ kind: "threw", error });
    }
    return this.#stopped.promise;
  }

  /** The function has stopped, and none of its steps is running. */
  close(): void {
    this.#hasEnded = true;
    this.#controller?.abort();
  }

  /** Stops the call. From now on, the function has no effect. */
  stop(stop: Stop): void {
    this.hasStopped = this.steps.isClosed = true;
    this.#stopped.resolve(stop);
    this.steps.enclosing?.markStuck();
  }

  /** Fails the attempt with an error that the function cannot catch. */
  abort(error: unknown): Promise<never> {
    if (error instanceof Unstorable) this.steps.fail({ outcome: "unstorable", error });
    this.stop({ kind: "aborted", error });
    return new Promise(() => {});
  }

  /** For an operation that begins after the call has stopped, or in a suspended attempt. */
  ignore(subject: string): Promise<never> {
    if (this.#hasEnded && !this.steps.isOver && !this.steps.enclosing)
      this.cx.log.error(`${subject} began after the function had stopped; ${TIMER_ADVICE}`);
    this.stop({ kind: "aborted", error: this.steps.suspension?.error });
    return new Promise(() => {});
  }

  step(
    name: string,
    call: (key: string) => unknown,
    options?: AnyStepOptions,
    role: RunScope["role"] = "effect",
  ): Promise<unknown> {
    const { activation, guard } = this;
    const isInner = this.steps.enclosing !== undefined;
    // Inner steps continue, so that the step around them can finish.
    if (this.hasStopped && !isInner) return this.ignore(`the step "${name}"`);
    try {
      this.checkStart(`the step "${name}"`);
      const record = this.reach(name, "step");
      // A replayed step skips its inner steps, so their names never appear as reached.
      if (record && isInner && activation.wait && !guard.unreachedWait) throw repeated(name);
      const isEffect = role === "effect" && !isInner;
      if (isEffect) this.#unhandled = [];
      const isGuarded = isEffect && !options?.added;
      const isCancelled = isEffect && this.isCancelling;
      // A restarted run lists the dropped steps whose inner steps it may have kept.
      const keptKey = this.#stepKeys?.get(name);
      const isFree =
        record || keptKey || !isGuarded || isCancelled || this.cancellation === "raised";
      const order = record && this.#indexes.get(name)! - this.records.length;
      const nPauses = this.#nPauses;
      return this.steps.run(name, call, options, {
        role,
        recorded: record && { record: asStep(record), order: order! },
        isCancelled,
        key: () => keptKey ?? idempotencyKey(activation.key_prefix, name),
        isDue: isFree ? undefined : guard.admission(name),
        onRelease: (step, failure, isReplayed) => {
          if (isInner) return;
          this.#latestEndMs = Math.max(this.#latestEndMs, endOf(step));
          if (isEffect) guard.pass(step, order ?? endOf(step), !isGuarded, isReplayed);
          // A sibling's failure can surface after the function has moved on.
          if (failure && nPauses === this.#nPauses) this.noteFailure(failure);
        },
        onSkip: (error) => this.stop({ kind: "threw", error }),
      });
    } catch (error) {
      return this.abort(error);
    }
  }

  /** Runs a `once` whose `work` has no user code that waits. Only a reply may come before the open wait. */
  effect(name: string, work: () => void, isReply = false): Promise<void> {
    if (this.hasStopped) return this.ignore(`"${name}"`);
    try {
      if (this.#reachOnce(name, isReply)) return Promise.resolve();
      work();
      this.add({ name, kind: "once" });
      return Promise.resolve();
    } catch (error) {
      return this.abort(uncatchable(error, `the once "${name}"`));
    }
  }

  /** Runs a `once`, unless it has a record. `work` must not start other operations. `read` decodes its result. */
  once(name: string, work: () => Promise<Json>, read: (value?: Json) => unknown): Promise<unknown> {
    if (this.hasStopped) return this.ignore(`"${name}"`);
    const fail = (error: unknown) => void this.abort(uncatchable(error, `the once "${name}"`));
    return new Promise((resolve) => {
      try {
        const record = this.#reachOnce(name, false);
        let value = record?.value;
        const running = record ? undefined : this.#perform(name, work);
        this.#runningOnces.push(name);
        this.steps.inline(
          running?.then(
            (result) => this.add({ name, kind: "once", value: (value = result) }),
            fail,
          ),
          () => {
            this.#runningOnces.splice(this.#runningOnces.indexOf(name), 1);
            try {
              if (!this.hasStopped) resolve(read(value));
            } catch (error) {
              fail(error);
            }
          },
        );
      } catch (error) {
        fail(error);
      }
    });
  }

  /** Checks that nothing runs beside a wait, and abandons the steps that have lost a race. */
  beginWait(subject: string, isPause: boolean): void {
    this.checkStart(subject);
    const running =
      this.#runningOnces[0] ??
      (this.steps.enclosing ?? this.steps.abandonLosers(`reached ${subject}`))?.name;
    if (running !== undefined)
      throw new Unstorable(
        `${subject} began while "${running}" was running; a wait cannot overlap or be inside a step or a once, so await that first, or use wf.join`,
      );
    this.pendingWait = subject;
    this.#unhandled = [];
    if (!isPause) return;
    this.#isShielded = false;
    this.#nPauses += 1;
  }

  /** A `once` also gets the events that have been emitted since the previous one. */
  add(record: NewRecord): void {
    const nEmitted = this.cx.effects.emit?.length ?? 0;
    if (record.kind === "once" && nEmitted > this.#nEmitted) {
      record.n_emitted = nEmitted - this.#nEmitted;
      this.#nEmitted = nEmitted;
    }
    this.#added.push([record, this.#latestEndMs]);
  }

  /** Lets a cancelled run end although its function fails before the open wait. */
  cancelUnreachedWait(): void {
    if (!this.guard.unreachedWait) return;
    for (const { name, kind } of this.openWaits)
      if (!this.#indexes.has(name)) this.add({ name, kind, cancelled: true });
  }

  /** The function is about to see this failure. */
  noteFailure(failure: StepFailed): void {
    if (this.hasStopped) return;
    this.#isShielded = true;
    if (failure instanceof StepCancelled) this.cancellation = "raised";
    else this.#unhandled.push(failure.step);
  }

  isUnhandled(error: unknown): boolean {
    return error instanceof StepFailed && this.#unhandled.includes(error.step);
  }

  /** This event's records in the order in which they finished, including steps that the function has not reached. */
  newRecords(): NewRecord[] {
    const steps = (this.steps.records?.finished ?? [])
      .filter(({ name }) => !this.#indexes.has(name))
      .map((step): [NewRecord, number] => [{ name: step.name, kind: "step" }, endOf(step)]);
    return [...steps, ...this.#added].sort((a, b) => a[1] - b[1]).map(([record]) => record);
  }

  /** Throws if the function has created a handle and never used it. */
  checkUsed(): void {
    for (const subject of this.unused.values())
      throw new Unstorable(`${subject} is not awaited; add the missing await`);
  }

  checkStart(subject: string): void {
    const once = inOnce?.getStore();
    if (once !== undefined && this.#runningOnces.includes(once))
      throw new Unstorable(
        `${subject} began inside the once "${once}", which a replay skips; move it outside`,
      );
    if (this.pendingWait && !this.steps.enclosing)
      throw new Unstorable(
        `${subject} began during ${this.pendingWait}, but a run waits for one thing at a time; await each in turn, or use wf.select or wf.join`,
      );
  }

  /** Claims a name, and returns its record if an earlier event has finished it. */
  reach(name: string, kind: Operation): RunRecord | undefined {
    const index = this.#indexes.get(name);
    const record = index === undefined ? undefined : this.records[index];
    const problem =
      !record && problemOfName(kind === "once" ? name?.replace?.(/\/reply$/, "") : name);
    if (problem) throw new Unstorable(`the name of a ${kind} ${problem}`);
    if (this.#reached.has(name)) throw repeated(name);
    this.#reached.add(name);
    const earlier = record ?? this.openWaits.find((wait) => wait.name === name);
    const row = earlier ? undefined : this.steps.records?.get(name);
    const earlierKind = earlier?.kind ?? (row && isFinished(row) ? "step" : kind);
    if (earlierKind !== kind)
      throw new Diverged(
        `"${name}" was recorded as ${earlierKind}, but is now used for ${kind}; choose a new name, and guard the change with wf.patched`,
      );
    if (!record && this.records.length + ++this.#nNew > RECORDS_MAX)
      throw new Unstorable(
        `its journal is full at ${RECORDS_MAX} records; call wf.continueAsNew in long loops`,
      );
    return record;
  }

  #reachOnce(name: string, isReply: boolean): RunRecord | undefined {
    this.checkStart(`"${name}"`);
    this.steps.forbid(`run "${name}"`);
    const record = this.reach(name, "once");
    this.#unhandled = [];
    if (record) return record;
    if (!isReply) this.guard.checkCaughtUp(`the new once or emit "${name}"`);
    this.steps.checkRivals(`reached "${name}"`);
    return undefined;
  }

  async #perform(name: string, work: () => Promise<Json>): Promise<Json> {
    const step = this.steps.leading;
    if (step)
      throw new Unstorable(
        `the once "${name}" began while the step "${step.name}" was running, so a retry might reorder it; await all steps first`,
      );
    this.#runningOnces.push(name);
    try {
      return (inOnce ??= new (builtin("node:async_hooks").AsyncLocalStorage)()).run(name, work);
    } finally {
      this.#runningOnces.pop();
    }
  }

  #end(stop: Stop): void {
    if (this.hasStopped) return;
    const [once] = this.#runningOnces;
    const pending = once === undefined ? this.pendingWait : `the once "${once}"`;
    if (pending)
      return void this.abort(
        new Unstorable(`the function ended during ${pending}; add the missing await`),
      );
    if (stop.kind === "returned") this.steps.checkAwaited();
    if (stop.kind === "threw" && (stop.error instanceof Fatal || stop.error instanceof Skip)) {
      this.steps.checkRivals("gave up");
      this.steps.abandonRaced();
    }
    this.stop(stop);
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

/** A record in the form in which steps replay it. */
function asStep(record: RunRecord): StoredStep {
  const { state, value: result } = record;
  return {
    started_ms: 0,
    duration_ms: 0,
    attempt: 0,
    ...record,
    state: state === "succeeded" || state === "cancelled" ? state : "failed",
    result,
    handled: true,
  } as StoredStep;
}

function repeated(name: string): Error {
  return new Unstorable(
    `the name "${name}" is used twice; give each step and wait its own name, such as one with the loop index`,
  );
}
