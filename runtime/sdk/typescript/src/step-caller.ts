// Makes the calls of one attempt's unfinished steps, and records how they end.

import { clearTimeout, setImmediate, setTimeout, utf8Length } from "#platform";
import type { ActiveStep, CallEnding } from "./active-step.js";
import { Skip, StepFailed, Unstorable, describe } from "./errors.js";
import type { Gate, Place } from "./gate.js";
import { type Json, parse } from "./json.js";
import type { Log } from "./log.js";
import type { LeasedEvent, NewStep, StepHistory, StoredStep } from "./protocol.js";
import type { Schema } from "./schema.js";
import { Snapshot } from "./snapshot.js";
import { type StepPolicy, type Suspension, afterFailure, resume } from "./step-policy.js";
import { STEPS_MAX, type StepRecords, isFinished } from "./step-records.js";
import {
  type RequestingCall,
  type StepRequests,
  UNSETTLED,
  unrecordable,
} from "./step-requests.js";
import { PATCH_HASH, encodeResult, idempotencyKey } from "./step-values.js";
import { endsWithin, monotonicMs } from "./time.js";

/** The part of a drain that is kept for the record of a step and for the report. */
const DRAIN_MARGIN_MS = 250;
/** The time after a step's own timeout in which its failure is recorded. */
const TIMEOUT_MARGIN_MS = 1_000;
/** A workflow's call that takes this long leaves a trace, which a later `patched` needs. */
const ANNOUNCE_AFTER_MS = 200;
const LAST_STEP_BYTES_MAX = 16 << 10;
const INTERRUPTED = "the call was interrupted by a crash or by the handler's timeout";

/** Lets a test watch steps and inject failures. */
export interface StepProbe {
  readonly mustCrash: boolean;
  /** Runs before each call. If it throws, the call fails with that error. */
  called(service: string, event: LeasedEvent, name: string, nowMs: number): void;
  finished(service: string, event: LeasedEvent, step: StoredStep): void;
  /** Whether this event should lose the ack that suspends or ends its workflow run. */
  losesAck(service: string, event: LeasedEvent): boolean;
}

export interface StepHost {
  readonly service: string;
  readonly probe?: StepProbe | undefined;
  /** When the stop of the instance interrupts the running handlers. */
  readonly drainDeadline?: number;
}

/** The handler call, as its steps see it. */
export interface SteppingCall extends RequestingCall {
  readonly signal: AbortSignal;
  readonly isBatch: boolean;
  readonly isCancellable: boolean;
  readonly hasReturned: boolean;
  /** When it times out, on the monotonic clock. */
  readonly deadline?: number;
  /** Moves the deadline to this time, unless it is later already. */
  allowUntil?(deadline: number): void;
  /** Stops waiting for the handler, which awaits a promise that never settles. No step is running. */
  abandon(error: unknown): void;
}

/** The handler's context, as its steps see it. */
export interface SteppingCx {
  readonly event: LeasedEvent;
  readonly log: Log;
  readonly rawState: unknown;
  /** Whether handler code outside the steps may hold a reference to the state. */
  readonly isStateShared: boolean;
  /** Whether handler code outside the steps has noticed that its signal was aborted. */
  readonly hasSeenAbort: boolean;
}

/** What a workflow run adds to one of its steps. */
export interface RunScope {
  /** A `value` only records one, such as the time. It is never cancelled or a compensation. A `patch` is a value too. */
  readonly role: "effect" | "value" | "patch";
  /** The step's record if an earlier event has finished it, and its negative place in the order of all steps. */
  readonly recorded: { readonly record: StoredStep; readonly order: number } | undefined;
  /** Whether it is cancelled unless it has finished. */
  readonly isCancelled: boolean;
  /** The idempotency key, which does not depend on the event that woke the run. */
  key(): string;
  /** Whether a step that has had no effect has waited long enough to begin. It may suspend the attempt. */
  readonly isDue: (() => boolean) | undefined;
  /** Runs just before the function gets the outcome. */
  onRelease(record: StoredStep, failure: StepFailed | undefined, isReplayed: boolean): void;
  /** Ends the run, because skipping the waking event would leave it suspended forever. */
  onSkip(error: Skip): void;
}

/** A step with its validated arguments. */
export interface Task {
  readonly step: ActiveStep;
  readonly call: (key: string) => unknown;
  readonly policy: StepPolicy;
  readonly schema: Schema | undefined;
  readonly scope: RunScope | undefined;
  inputHash: string | undefined;
  /** Where its live result stands at the gate. */
  place: Place | undefined;
  /** Set once its call is about to start. */
  history?: StepHistory;
  /** Its latest write of an unfinished record, which the next one must not overtake. */
  writing?: Promise<unknown>;
  /** What its call threw in this attempt. */
  thrown?: unknown;
}

/** The attempt's steps, as their caller sees them. */
interface Attempt {
  readonly gate: Gate;
  readonly requests: StepRequests;
  readonly active: ReadonlyMap<ActiveStep, Task>;
  /** The failures that this attempt has thrown. */
  readonly raised: readonly StoredStep[];
  readonly suspension: Suspension | undefined;
  /** Whether the next result can still ride with a workflow's turn. */
  readonly mayDefer: boolean;
  suspend(suspension: Suspension): typeof UNSETTLED;
  refuse(message: string, cause?: unknown): typeof UNSETTLED;
  blame(step: ActiveStep, action: string, advice?: string): Error;
}

export class StepCaller {
  /** A workflow's successful step that the function has seen, and that has no record yet. `result` is JSON. */
  lastStep: { readonly fields: NewStep; readonly result: string } | undefined;
  /** The writes that no step's promise waits for. The next call and the outcome do. */
  writes: Promise<unknown> | undefined;
  #timer: NodeJS.Timeout | undefined;

  constructor(
    private readonly host: StepHost,
    private readonly call: SteppingCall,
    private readonly cx: SteppingCx,
    private readonly attempt: Attempt,
    readonly records: StepRecords,
  ) {}

  /** Decides whether to call an unfinished step now. Resolves with its finished record. */
  resume(task: Task): Promise<StoredStep> {
    const { step, policy, scope } = task;
    const { records, attempt } = this;
    const earlier = records.get(step.name);
    if (!records.reserve(step.name)) {
      const advice = scope
        ? "add a wait between them, such as a short wf.sleep"
        : "emit an event that continues the work";
      throw attempt.refuse(
        `the step "${step.name}" was not run, because an event can have only ${STEPS_MAX} steps; ${advice}`,
      );
    }
    const { history, isOutOfAttempts, isOutOfTime, waitMs } = resume(
      policy,
      earlier,
      this.cx.event.attempt,
      records.nowMs(),
    );
    // After a failure, steps may be compensations, which are never cancelled.
    if (scope?.isCancelled ?? (records.isCancelling && attempt.raised.length === 0)) {
      const cancelled = { ...history, calls: history.calls || 1, outcome_unknown: true };
      const error = "the event was cancelled";
      return this.#record(task, { ...cancelled, state: "cancelled", error });
    }
    // The `running` record stays, so every attempt stops here until an operator's redrive replaces it.
    if (isOutOfAttempts)
      throw attempt.refuse(
        `the step "${step.name}" was interrupted in its last attempt, and may have taken effect; check that, and then retry or redrive the event to call it again`,
      );
    if (isOutOfTime) return this.#record(task, { ...history, state: "failed", error: INTERRUPTED });
    if (waitMs > 0) return this.#retryLater(task, earlier?.error, waitMs);
    const drainLeftMs = (this.host.drainDeadline ?? Infinity) - monotonicMs();
    if (!step.parent && drainLeftMs < 2 * records.longestMs + DRAIN_MARGIN_MS) {
      const reason = "the process is stopping, so it cannot start another step";
      this.cx.log.info("the event is given back", { reason });
      throw attempt.suspend({ outcome: "release", error: new DOMException(reason, "AbortError") });
    }
    return this.#perform(task, { ...history, calls: history.calls + 1 });
  }

  /** Records that the handler has left a step behind, if its call has ever begun. */
  abandon(task: Task): void {
    const earlier = this.records.get(task.step.name);
    if (!task.history && !earlier) return;
    const calls = task.history?.calls ?? earlier?.calls;
    this.#inBackground(this.#record(task, { abandoned: true, calls, outcome_unknown: true }));
  }

  /** Records {@link lastStep} after all. */
  recordLast(): void {
    if (!this.lastStep) return;
    const { fields, result } = this.lastStep;
    this.lastStep = undefined;
    const recording = this.attempt.requests.record(fields, result).then((other) => {
      if (!other || (other.state === "succeeded" && other.started_ms === fields.started_ms)) return;
      const error = new Error(`another attempt has recorded the step "${fields.name}" first`);
      this.attempt.suspend({ outcome: "retry", error });
    });
    this.#inBackground(recording);
  }

  /** The handler is idle. Most calls have ended by now, and so need no timer. */
  watchCalls(): void {
    if (this.#timer || !this.records.isEmpty) return;
    if (![...this.attempt.active.values()].some(isUnannounced)) return;
    this.#timer = setTimeout(() => void this.#announce(), ANNOUNCE_AFTER_MS).unref();
  }

  async #retryLater({ step }: Task, error: unknown, delayMs: number): Promise<never> {
    // Sibling steps that are due start first.
    await new Promise((resolve) => setImmediate(resolve));
    throw step.isAbandoned
      ? UNSETTLED
      : this.attempt.suspend({ outcome: "step_retry", error, delayMs });
  }

  /** Runs one call within its timeout. Returns the step's finished record. */
  async #perform(task: Task, history: StepHistory): Promise<StoredStep> {
    const { step, policy, scope } = task;
    step.startedMs = this.records.startMs();
    task.history = history;
    const isEffect = !scope || scope.role === "effect";
    const after_failure = isEffect && this.attempt.raised.some(({ handled }) => !handled);
    // A cancellation and repeated crashes both treat work that has begun differently.
    const isCancellable = this.call.isCancellable && !scope;
    const mustShowWork = this.records.isEmpty && (isCancellable || this.cx.event.attempt > 1);
    if (policy.isBounded || after_failure || mustShowWork) {
      const record = await this.#record(task, { ...history, state: "running", after_failure });
      if (isFinished(record)) return record;
      if (this.call.cancellation || step.isAbandoned) throw UNSETTLED;
    }
    if (policy.timeoutMs === Infinity)
      return this.#conclude(task, history, await this.#invoke(task));

    const timeoutAt = monotonicMs() + policy.timeoutMs;
    if (timeoutAt > (this.call.deadline ?? Infinity))
      this.call.allowUntil?.(timeoutAt + TIMEOUT_MARGIN_MS);
    const ending = this.#invoke(task);
    if (await endsWithin(policy.timeoutMs, ending))
      return this.#conclude(task, history, await ending);
    const message = `the step "${step.name}" exceeded its timeout of ${policy.timeoutMs} ms`;
    const error = new DOMException(message, "TimeoutError");
    step.interrupt(error);
    if (!step.hasSeenAbort) {
      const late = await ending;
      if (late.kind === "returned" && !step.hasSeenAbort)
        return this.#conclude(task, history, late);
    }
    try {
      const unknown = { ...history, outcome_unknown: true };
      return await this.#conclude(task, unknown, { kind: "threw", error });
    } finally {
      // Neither a retry nor a compensation may overlap the call.
      await ending;
    }
  }

  /** Runs the call, and checks that it leaves the state unchanged. */
  #invoke({ step, call, scope }: Task): Promise<CallEnding> {
    const { rawState, event } = this.cx;
    const state = typeof rawState === "object" && rawState ? new Snapshot(rawState) : undefined;
    const running = step.call(() => {
      this.host.probe?.called(this.host.service, event, step.name, step.startedMs!);
      return call(scope?.key() ?? idempotencyKey(this.records.keyPrefix, step.name));
    });
    if (scope) this.attempt.gate.reviewSoon();
    if (!state) return running;
    // Until the call's first `await`, no other code can have run.
    if (state.hasChanged) this.attempt.blame(step, "change the state");
    return running.then((ending) => {
      const isExcused = step.isAbandoned || (step.hasCompany && this.cx.isStateShared);
      if (step.isTainted || isExcused || !state.hasChanged) return ending;
      const advice = "; if concurrent handler code made the change, let it write through cx.state";
      this.attempt.blame(step, "change the state", advice);
      return ending;
    });
  }

  /** Records how a call ended. Returns the step's finished record, or suspends the attempt. */
  #conclude(
    task: Task,
    history: StepHistory,
    ending: CallEnding,
  ): Promise<StoredStep> | StoredStep {
    const { step, schema, scope } = task;
    const isComplete = ending.kind === "returned" && !step.hasSeenAbort && !this.cx.hasSeenAbort;
    if (step.isAbandoned || (this.call.cancellation && !(this.call.isOverdue && isComplete)))
      throw UNSETTLED;
    if (ending.kind === "stuck" || step.isTainted) return this.#recordStuck(task, history);
    if (step.parent?.isInterrupted && (ending.kind === "threw" || step.hasSeenAbort))
      throw UNSETTLED;
    if (ending.kind === "threw") return this.#recordFailure(task, history, ending.error);
    let result: string;
    try {
      result = encodeResult(ending.value, schema);
    } catch (cause) {
      throw this.attempt.refuse(unrecordable(step.name), cause);
    }
    if (scope?.role === "patch" && ending.value && !step.parent) task.inputHash = PATCH_HASH;
    task.place ??= this.attempt.gate.reserve("live");
    const fields = history.calls > 1 ? history : {};
    if (!this.#mayRide(task, result)) return this.#record(task, fields, result);
    this.lastStep = { fields: this.#stamp(task, fields), result };
    return this.#apply(this.lastStep.fields, result);
  }

  #mayRide({ step, scope, writing }: Task, result: string): boolean {
    return (
      scope !== undefined &&
      scope.role !== "patch" &&
      !step.parent &&
      !writing &&
      !this.host.probe &&
      this.cx.event.attempt === 1 &&
      this.attempt.mayDefer &&
      !this.records.get(step.name) &&
      utf8Length(result) <= LAST_STEP_BYTES_MAX
    );
  }

  /** The call is not at fault, but the next attempt would mistake a `running` record for a crash. */
  async #recordStuck(task: Task, history: StepHistory): Promise<never> {
    await task.writing;
    const isRunning = this.records.get(task.step.name)?.state === "running";
    if (isRunning && !task.step.isAbandoned && this.attempt.suspension?.outcome !== "unstorable") {
      const error = "the call is waiting for another step or for a read";
      await this.#record(task, { ...history, state: "retrying", error, outcome_unknown: true });
    }
    throw UNSETTLED;
  }

  async #recordFailure(task: Task, before: StepHistory, thrown: unknown): Promise<StoredStep> {
    const { attempt, records } = this;
    if (thrown instanceof Skip && task.scope) {
      task.scope.onSkip(thrown);
      throw UNSETTLED;
    }
    if (thrown instanceof Skip) throw attempt.suspend({ outcome: "skip", error: thrown });
    if (thrown instanceof Unstorable)
      throw attempt.suspend({ outcome: "unstorable", error: thrown });
    task.thrown = thrown;
    const nowMs = records.nowMs();
    const { history, retry } = afterFailure(task.policy, before, thrown, nowMs, Math.random());
    if (thrown instanceof StepFailed) history.outcome_unknown ||= thrown.outcomeUnknown;
    const error = describe(thrown);
    if (!retry) {
      // Only bounded steps record every start, so an earlier attempt's call may have left no trace.
      const isResumed = this.cx.event.attempt > 1 || records.earlier.length > 0;
      history.outcome_unknown ||= isResumed && !task.policy.isBounded;
      return this.#record(task, { ...history, state: "failed", error });
    }
    attempt.suspend(retry);
    await task.writing;
    const { state, outcome_unknown = false } = records.get(task.step.name) ?? {};
    // Without a policy, nothing reads the counters, so a long outage costs only one write.
    if (
      task.policy.backoff ||
      state !== "retrying" ||
      outcome_unknown !== history.outcome_unknown
    ) {
      const retry_at_ms = retry.delayMs === undefined ? undefined : nowMs + retry.delayMs;
      await this.#record(task, { ...history, state: "retrying", error, retry_at_ms });
    }
    throw UNSETTLED;
  }

  /** Commits a record, and returns the one that counts. `result` is JSON. */
  #record(task: Task, fields: Partial<NewStep>, result?: string): Promise<StoredStep> {
    const own = this.#stamp(task, fields);
    const recording = this.#commit(task, own, result, [task.writing, ...this.#announce()]);
    task.writing = recording.catch(() => {});
    return recording;
  }

  async #commit(
    { step }: Task,
    own: NewStep,
    result: string | undefined,
    before: (Promise<unknown> | undefined)[],
  ): Promise<StoredStep> {
    for (const write of before) if (write) await write;
    const other = await this.attempt.requests.record(own, result);
    const record = this.#apply(own, result, other);
    const { service, probe } = this.host;
    if (!probe || !isFinished(record)) return record;
    probe.finished(service, this.cx.event, record);
    if (!probe.mustCrash) return record;
    const error = new Error(`the test crashes the handler after the step "${step.name}"`);
    throw this.attempt.suspend({ outcome: "release", error });
  }

  /** Records a workflow's running calls, so that a retry can tell them from new steps. Returns those writes. */
  #announce(): (Promise<unknown> | undefined)[] {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    const writes = [];
    for (const task of this.attempt.active.values()) {
      // A `retrying` record is replaced too, so that it never ends before one of its inner steps starts.
      if (!task.scope || !task.step.isCalling) continue;
      if (this.records.get(task.step.name)?.state === "running") continue;
      if (isUnannounced(task)) {
        const own = this.#stamp(task, { ...task.history, state: "running" });
        task.writing = this.#commit(task, own, undefined, []).catch(() => {});
      }
      writes.push(task.writing);
    }
    return writes;
  }

  /** Adds the name and the times. A final record ends after all earlier ones, which gives the order of a replay. */
  #stamp({ step, inputHash }: Task, fields: Partial<NewStep>): NewStep {
    const { name, startedMs: started_ms = this.records.startMs() } = step;
    const isFinal = fields.state !== "running" && fields.state !== "retrying";
    step.hasEnded ||= isFinal;
    const endMs = isFinal ? this.records.takeEndMs(started_ms) : this.records.startMs();
    return { name, input_hash: inputHash, started_ms, duration_ms: endMs - started_ms, ...fields };
  }

  #apply(own: NewStep, result: string | undefined, other?: StoredStep): StoredStep {
    const record = other ?? {
      ...own,
      state: own.state ?? (own.abandoned ? "failed" : "succeeded"),
      result: parse(result ?? "null") as Json,
      attempt: this.cx.event.attempt,
    };
    this.records.apply(record, own.after_failure ?? false);
    return record;
  }

  /** A failed write has suspended the attempt. */
  #inBackground(write: Promise<unknown>): void {
    const writes = Promise.allSettled([this.writes, write]).then(() => {
      if (this.writes === writes) this.writes = undefined;
      this.attempt.gate.reviewSoon();
    });
    this.writes = writes;
  }
}

function isUnannounced({ step, scope, writing }: Task): boolean {
  return scope !== undefined && step.isCalling && !step.hasEnded && !writing;
}
