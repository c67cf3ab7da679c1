// The steps of one attempt: it replays recorded outcomes, runs the other calls, and records those.
//
// A step resolves with its recorded value or rejects with its recorded failure. Anything else suspends the attempt: the
// step's promise never settles, no new outermost step starts, and the handler is abandoned once the running steps end.

import { setImmediate, utf8Length } from "#platform";
import { ActiveStep, type CallEnding, StepPromise } from "./active-step.js";
import {
  RequestError,
  Skip,
  StepCancelled,
  StepFailed,
  Unstorable,
  describe,
  isOutage,
  traceOf,
} from "./errors.js";
import { type Json, copy, parse } from "./json.js";
import { compareUtf8 } from "./key.js";
import type { Log } from "./log.js";
import type { LeasedEvent, NewStep, OpenedSteps, StepHistory, StoredStep } from "./protocol.js";
import type { Schema } from "./schema.js";
import { isAborted } from "./seen-abort.js";
import { Snapshot } from "./snapshot.js";
import {
  type StepPolicy,
  type Suspension,
  afterFailure,
  policyOf,
  prevailing,
  resume,
} from "./step-policy.js";
import { STEPS_MAX, StepRecords, isFailure, isFinished } from "./step-records.js";
import type { StepOptions } from "./step-types.js";
import {
  checkReplayed,
  decodeResult,
  encodeResult,
  hashInput,
  idempotencyKey,
} from "./step-values.js";
import { backoffMs, endsWithin, monotonicMs, sleep } from "./time.js";

export const NAME_BYTES_MAX = 128;
const BACKOFF_MS_MAX = 500;
/** The part of a drain that is kept for the record of a step and for the report. */
const DRAIN_MARGIN_MS = 250;
const INTERRUPTED = "the call was interrupted by a crash or by the handler's timeout";
/** Thrown within this module to leave a step's promise unsettled. */
const ABANDON = Symbol("abandon");

/** The place where steps are recorded. Each request makes one try, and rejects with a `RequestError`. */
export interface StepLog {
  /** Reads one page of the journal. */
  openSteps(event: LeasedEvent, fromStep: number): Promise<OpenedSteps>;
  /** `step` is the JSON of a {@link NewStep}. The response has a step if another record of its name counts. */
  recordStep(event: LeasedEvent, step: string): Promise<{ step?: StoredStep | undefined }>;
}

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
export interface SteppingCall {
  readonly stepLog: StepLog;
  readonly signal: AbortSignal;
  readonly isBatch: boolean;
  readonly isCancellable: boolean;
  readonly hasReturned: boolean;
  /** Set once the handler has been told to end. */
  readonly cancellation: Error | undefined;
  /** Whether the handler has only timed out, so that finished work still counts. */
  readonly isOverdue?: boolean;
  /** Stops waiting for the handler, which awaits a promise that never settles. No step is running. */
  abandon(error: unknown): void;
}

/** The handler's context, as its steps see it. */
interface SteppingCx {
  readonly event: LeasedEvent;
  readonly log: Log;
  readonly rawState: unknown;
  /** Whether handler code outside the steps may hold a reference to the state. */
  readonly isStateShared: boolean;
  /** Whether handler code outside the steps has noticed that its signal was aborted. */
  readonly hasSeenAbort: boolean;
}

export interface AnyStepOptions extends StepOptions {
  result?: Schema | undefined;
}

/** What a workflow run adds to one of its steps. */
interface RunScope {
  /** Replaces the event's prefix, so that the idempotency key does not depend on which event woke the run. */
  readonly keyPrefix: string;
  /** The step's record, if an earlier event has finished it. */
  readonly recorded: StoredStep | undefined;
  /** Whether it is cancelled unless it has finished. */
  readonly isCancelled: boolean;
  /** It only records a value, so it is never a compensation. */
  readonly isValue: boolean;
  /** Runs just before the failure is thrown. */
  onFailure(failure: StepFailed): void;
  /** Ends the run, because skipping the waking event would leave it suspended forever. */
  onSkip(error: Skip): void;
}

type StepCall = (key: string) => unknown;

/** A step with its validated arguments. */
interface Task {
  readonly step: ActiveStep;
  readonly call: StepCall;
  readonly policy: StepPolicy;
  readonly inputHash: string | undefined;
  readonly schema: Schema | undefined;
  readonly scope: RunScope | undefined;
  /** The outermost steps that were in a race when this one began. */
  readonly racing: readonly ActiveStep[];
  /** What its call threw in this attempt. */
  thrown?: unknown;
}

export class Steps {
  /** Decides the attempt's outcome, whatever the handler does. */
  suspension: Suspension | undefined;
  readonly #names = new Set<string>();
  /** The steps that are neither settled nor abandoned, the newest last. */
  readonly #active = new Set<ActiveStep>();
  /** The failures that this attempt has thrown. */
  readonly #raised: StoredStep[] = [];
  /** The outermost steps that have thrown a failure, or are waiting to. */
  readonly #failed = new Map<ActiveStep, StoredStep>();
  #opening: Promise<void> | undefined;
  #records: StepRecords | undefined;
  /** The requests that have failed, and are being repeated. */
  #nStalled = 0;
  #nWaitingFailures = 0;
  #isHandlerStuck = false;
  #isReviewDue = false;
  #idle: PromiseWithResolvers<void> | undefined;

  constructor(
    private readonly host: StepHost,
    private readonly call: SteppingCall,
    private readonly cx: SteppingCx,
  ) {}

  /** The newest running step. */
  get current(): ActiveStep | undefined {
    return [...this.#active].findLast((step) => step.startedMs !== undefined && !step.wake);
  }

  /** The step whose call runs this code. */
  get enclosing(): ActiveStep | undefined {
    return ActiveStep.enclosing(this);
  }

  /** Whether this attempt has finished a step. */
  get hasProgressed(): boolean {
    return this.#records?.hasProgressed ?? false;
  }

  /** Whether a step waits for the cluster, and not for its call. */
  get isStalled(): boolean {
    return this.#nStalled > 0;
  }

  /** Whether handler code has been given a promise that never settles. */
  get isHandlerStuck(): boolean {
    return this.#isHandlerStuck;
  }

  /** Resolves when no step is active. It is `undefined` if none is active now. */
  get ending(): Promise<void> | undefined {
    return this.#active.size > 0 ? (this.#idle ??= Promise.withResolvers()).promise : undefined;
  }

  get unreached(): string[] {
    return this.#records?.unreached(this.#names) ?? [];
  }

  /** The event's finished steps, once they are opened. */
  get finished(): StoredStep[] {
    return this.#records?.finished ?? [];
  }

  /** A step whose outcome is still open. */
  get unsettled(): ActiveStep | undefined {
    for (const step of this.#active) if (!this.#failed.has(step)) return step;
    return undefined;
  }

  /** Whether the attempt is suspended or interrupted. */
  get isOver(): boolean {
    return this.suspension !== undefined || this.call.cancellation !== undefined;
  }

  hasFinished(name: string): boolean {
    const record = this.#records?.get(name);
    return record !== undefined && isFinished(record);
  }

  /** Throws if a test wants a workflow run to crash before its ack. */
  crashIfTesting(): void {
    if (!this.host.probe?.losesAck(this.host.service, this.cx.event)) return;
    const error = new Error("the test crashes the workflow before its ack");
    this.#suspend({ outcome: "release", error });
    throw error;
  }

  /** Whether an error is a step's final failure that the handler has not started to compensate. */
  isUnhandledFailure(error: unknown): boolean {
    const record = error instanceof StepFailed ? this.#records?.get(error.step) : undefined;
    return record?.state === "failed" && !record.handled;
  }

  run(
    name: string,
    call: StepCall,
    options: AnyStepOptions = {},
    scope?: RunScope,
  ): Promise<unknown> {
    if (this.call.hasReturned && this.#active.size === 0 && !this.isOver) {
      this.cx.log.warn(
        `the step "${name}" was not run, because its handler had ended; is an await missing?`,
      );
      return new Promise(ignore);
    }
    const step = new ActiveStep(this, name, this.enclosing);
    step.hasCompany = [...this.#active].some((other) => other.hasCompany);
    if (!step.parent) this.#excuseRunningCalls();
    this.#active.add(step);
    const promise = new StepPromise(async (resolve, reject) => {
      try {
        resolve(await this.#run(step, call, options, scope));
      } catch (error) {
        if (error instanceof StepFailed) return reject(error);
        if (error !== ABANDON) this.#suspend({ outcome: "retry", error });
        step.abandon();
        this.#isHandlerStuck ||= this.isOver;
      } finally {
        this.#active.delete(step);
        if (!step.parent && !this.isOver) this.noteHandlerCode();
        this.#reviewSoon();
      }
    });
    // The handler may still await another step, and an unhandled rejection would end the process.
    promise.catch(ignore);
    if (!step.parent && !scope?.recorded) promise.onAdopt = () => (step.awaitedAt = new Error());
    promise.onAwait = () => {
      step.isAwaited = true;
      const { enclosing } = this;
      if (enclosing) step.addDependent(enclosing);
      this.#reviewSoon();
    };
    return promise;
  }

  /** The handler has returned normally. Its ack must not hide a step whose outcome it never saw. */
  checkAwaited(): void {
    if (this.suspension || (this.call.cancellation && !this.call.isOverdue)) return;
    for (const step of this.#active) {
      if (step.parent || this.#failed.has(step) || this.hasFinished(step.name)) continue;
      if (step.isRaced) this.#rejectRace(step, "returned");
      else
        this.#refuse(
          `the handler returned while the step "${step.name}" was running; await every step, and use its timeout option instead of a race`,
        );
    }
    // After catching one failure, a handler may ignore those of its siblings.
    const [first] = this.#failed.values();
    if (first && ![...this.#failed.keys()].some((step) => step.isAwaited))
      this.#suspend({ outcome: "step_failed", error: failureOf(first) });
  }

  /** Resolves once the earlier events of the key are committed, which an opening ensures. */
  whenEarlierCommitted(): Promise<void> {
    return this.#open().catch(() => this.abandonCaller());
  }

  /** Handler code runs beside the active steps, so they are not to blame if the state changes. */
  noteHandlerCode(): void {
    for (const step of this.#active) step.hasCompany = true;
  }

  /** Throws inside a step, because a replay would skip this action. */
  forbid(action: string): void {
    const step = this.enclosing;
    if (step) throw this.#blame(step, action);
    this.#excuseRunningCalls();
  }

  /** Suspends the attempt for a failure that the running code has met, and that a retry may not meet. */
  fail(suspension: Suspension): void {
    const step = this.enclosing;
    if (step) step.isTainted = true;
    this.#suspend(suspension);
  }

  /** A promise that never settles, for code whose attempt is suspended or interrupted. */
  abandonCaller(): Promise<never> {
    this.enclosing?.markStuck();
    this.#isHandlerStuck = true;
    this.#reviewSoon();
    return new Promise(ignore);
  }

  /** As {@link noteHandlerCode}, but steps that merely start together stay accountable. */
  #excuseRunningCalls(): void {
    for (const step of this.#active) step.hasCompany ||= step.startedMs !== undefined;
  }

  /** In a suspended attempt, only inner steps continue, so that the step around them can finish. */
  #check({ parent }: ActiveStep): void {
    if (this.call.cancellation || (parent ? parent.isFutile : this.suspension)) throw ABANDON;
  }

  async #run(
    step: ActiveStep,
    call: StepCall,
    options: AnyStepOptions,
    scope: RunScope | undefined,
  ): Promise<unknown> {
    const { name } = step;
    this.#check(step);
    this.#useName(name);
    if (typeof call !== "function")
      throw this.#refuse(
        `the step "${name}" needs a function, not its result; write (key) => call(key)`,
      );
    const policy = this.#orRefuse(`the step "${name}" has an invalid option`, () =>
      policyOf(options),
    );
    const inputHash = this.#orRefuse(`cannot encode the input of the step "${name}"`, () =>
      hashInput(options.input),
    );
    const schema = options.result;
    const racing = step.parent ? [] : [...this.#active].filter((it) => it.isAwaited && it.isRaced);
    const task: Task = { step, call, policy, inputHash, schema, scope, racing };
    await (scope?.recorded ?? this.#open());
    this.#check(step);
    const earlier = scope?.recorded ?? this.#records!.get(name);
    const record = earlier && isFinished(earlier) ? earlier : await this.#resume(task, earlier);
    // A timeout alone holds back no result, because this may be the last step.
    const hasOnlyTimedOut = !this.suspension && (this.call.isOverdue || !this.call.cancellation);
    if (!hasOnlyTimedOut || isFailure(record)) this.#check(step);
    // A deploy may add or remove the input of a step, so only two hashes can differ.
    if (record.input_hash && inputHash && record.input_hash !== inputHash)
      throw this.#refuse(
        `the step "${name}" was recorded with a different input, so its result does not belong to this call`,
      );
    if (isFailure(record)) return this.#raise(task, record);
    if (this.call.hasReturned && !step.parent) {
      const text =
        "a step succeeded after its handler had ended; await it, and use its timeout option instead of a race";
      this.cx.log.warn(text, { step: name });
    }
    const { result = null } = record;
    // A run copies the record into its journal later, so the function must not be able to change it.
    if (!schema) return scope && !scope.recorded ? copy(result) : result;
    const misfit = `the recorded result of the step "${name}" does not match its schema`;
    const value = this.#orRefuse(misfit, () => decodeResult(schema, result));
    try {
      if (record === earlier) checkReplayed(schema, result);
    } catch (cause) {
      // During a rolling deploy, another instance may know both fields.
      throw this.#suspend({ outcome: "retry", error: new Error(misfit, { cause }) });
    }
    return value;
  }

  #useName(name: string): void {
    if (this.call.isBatch) throw this.#refuse("a batch handler cannot run steps");
    if (this.cx.event.given_up) {
      throw this.#refuse(
        "a dead-letter handler cannot run steps; have it emit an event that the service handles",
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

  #open(): Promise<void> {
    return (this.#opening ??= this.#readJournal());
  }

  async #readJournal(): Promise<void> {
    const read = (from: number) =>
      this.#send(() => this.call.stepLog.openSteps(this.cx.event, from), "cannot open the steps");
    let page = await read(0);
    const { steps } = page;
    while (page.next_step !== undefined) {
      page = await read(page.next_step);
      steps.push(...page.steps);
    }
    // The last page has the current time.
    this.#records = new StepRecords({ ...page, steps });
  }

  /** Decides whether to call an unfinished step now. Returns its finished record. */
  async #resume(task: Task, earlier: StoredStep | undefined): Promise<StoredStep> {
    const { step, policy } = task;
    const records = this.#records!;
    // The loser finishes before the attempt ends, so the next attempt replays it.
    const loser = task.racing.find((other) => other.startedMs !== undefined);
    if (loser) throw this.#rejectRace(loser, `started the step "${step.name}"`);
    if (!records.reserve(step.name)) {
      const advice = task.scope
        ? "add a short wf.sleep between them"
        : "emit an event that continues the work";
      throw this.#refuse(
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
    if (task.scope?.isCancelled ?? (records.isCancelling && this.#raised.length === 0)) {
      const cancelled = { ...history, calls: history.calls || 1, outcome_unknown: true };
      return this.#record(task, {
        ...cancelled,
        state: "cancelled",
        error: "the event was cancelled",
      });
    }
    // The `running` record stays, so every attempt stops here until an operator's redrive replaces it.
    if (isOutOfAttempts)
      throw this.#refuse(
        `the step "${step.name}" was interrupted in its last attempt, and may have taken effect; check that, and then retry or redrive the event to call it again`,
      );
    if (isOutOfTime) return this.#record(task, { ...history, state: "failed", error: INTERRUPTED });
    if (waitMs > 0) {
      // Sibling steps that are due start first.
      await new Promise((resolve) => setImmediate(resolve));
      throw this.#suspend({ outcome: "step_retry", error: earlier?.error, delayMs: waitMs });
    }
    const drainLeftMs = (this.host.drainDeadline ?? Infinity) - monotonicMs();
    if (!step.parent && drainLeftMs < 2 * records.longestMs + DRAIN_MARGIN_MS) {
      const reason = "the process is stopping, so it cannot start another step";
      this.cx.log.info("the event is given back", { reason });
      throw this.#suspend({ outcome: "release", error: new DOMException(reason, "AbortError") });
    }
    return this.#perform(task, { ...history, calls: history.calls + 1 });
  }

  /** Runs one call within its timeout. Returns the step's finished record. */
  async #perform(task: Task, history: StepHistory): Promise<StoredStep> {
    const { step, policy } = task;
    const records = this.#records!;
    step.startedMs = records.nowMs();
    const after_failure = !task.scope?.isValue && this.#raised.some(({ handled }) => !handled);
    // A cancellation and repeated crashes both treat work that has begun differently.
    const isCancellable = this.call.isCancellable && !task.scope;
    const mustShowWork = records.isEmpty && (isCancellable || this.cx.event.attempt > 1);
    if (policy.isBounded || after_failure || mustShowWork) {
      const record = await this.#record(task, { ...history, state: "running", after_failure });
      if (isFinished(record)) return record;
      if (this.call.cancellation) throw ABANDON;
    }
    if (policy.timeoutMs === Infinity)
      return this.#conclude(task, history, await this.#invoke(task));

    const timeout = new AbortController();
    step.signal = AbortSignal.any([timeout.signal, step.signal ?? this.call.signal]);
    const ending = this.#invoke(task);
    if (await endsWithin(policy.timeoutMs, ending))
      return this.#conclude(task, history, await ending);
    const message = `the step "${step.name}" exceeded its timeout of ${policy.timeoutMs} ms`;
    const error = new DOMException(message, "TimeoutError");
    timeout.abort(error);
    if (!step.hasSeenAbort) {
      const late = await ending;
      if (late.kind === "returned" && !step.hasSeenAbort)
        return this.#conclude(task, history, late);
    }
    try {
      return await this.#conclude(
        task,
        { ...history, outcome_unknown: true },
        { kind: "threw", error },
      );
    } finally {
      // Neither a retry nor a compensation may overlap the call.
      await ending;
    }
  }

  /** Runs the call, and checks that it leaves the state unchanged. */
  async #invoke({ step, call, scope }: Task): Promise<CallEnding> {
    // Handler code that is ready to run may still store an earlier step's result.
    if (this.cx.isStateShared) await new Promise((resolve) => process.nextTick(resolve));
    const { rawState, event } = this.cx;
    const state = typeof rawState === "object" && rawState ? new Snapshot(rawState) : undefined;
    const running = step.call(() => {
      this.host.probe?.called(this.host.service, event, step.name, step.startedMs!);
      return call(idempotencyKey(scope?.keyPrefix ?? this.#records!.keyPrefix, step.name));
    });
    // Until the call's first `await`, no other code can have run.
    if (state?.hasChanged) this.#blame(step, "change the state");
    const ending = await running;
    const isExcused = step.hasCompany && this.cx.isStateShared;
    if (step.isTainted || isExcused || !state?.hasChanged) return ending;
    const advice = "; if concurrent handler code made the change, let it write through cx.state";
    this.#blame(step, "change the state", advice);
    return ending;
  }

  /** Records how a call ended. Returns the step's finished record, or suspends the attempt. */
  async #conclude(task: Task, history: StepHistory, ending: CallEnding): Promise<StoredStep> {
    const { step, schema } = task;
    const isComplete = ending.kind === "returned" && !step.hasSeenAbort && !this.cx.hasSeenAbort;
    if (this.call.cancellation && !(this.call.isOverdue && isComplete)) throw ABANDON;
    if (ending.kind === "stuck" || step.isTainted) {
      // The call is not at fault, but the next attempt would mistake a `running` record for a crash.
      const isRunning = this.#records!.get(step.name)?.state === "running";
      if (isRunning && this.suspension?.outcome !== "unstorable") {
        const error = "the call is waiting for another step or for a read";
        await this.#record(task, { ...history, state: "retrying", error, outcome_unknown: true });
      }
      throw ABANDON;
    }
    if (ending.kind === "returned" && !(isAborted(step.parent?.signal) && step.hasSeenAbort)) {
      const text = this.#orRefuse(unrecordable(step.name), () =>
        encodeResult(ending.value, schema),
      );
      return this.#record(task, history.calls > 1 ? history : {}, text);
    }
    if (ending.kind === "returned" || isAborted(step.parent?.signal)) throw ABANDON;
    return this.#recordFailure(task, history, ending.error);
  }

  async #recordFailure(task: Task, before: StepHistory, thrown: unknown): Promise<StoredStep> {
    if (thrown instanceof Skip && task.scope) {
      task.scope.onSkip(thrown);
      throw ABANDON;
    }
    if (thrown instanceof Skip) throw this.#suspend({ outcome: "skip", error: thrown });
    if (thrown instanceof Unstorable) throw this.#suspend({ outcome: "unstorable", error: thrown });
    task.thrown = thrown;
    const nowMs = this.#records!.nowMs();
    const { history, retry } = afterFailure(task.policy, before, thrown, nowMs, Math.random());
    if (thrown instanceof StepFailed) history.outcome_unknown ||= thrown.outcomeUnknown;
    const error = describe(thrown);
    if (!retry) {
      // Only bounded steps record every start, so an earlier attempt's call may have left no trace.
      const isResumed = this.cx.event.attempt > 1 || this.#records!.hasEarlierSteps;
      history.outcome_unknown ||= isResumed && !task.policy.isBounded;
      return this.#record(task, { ...history, state: "failed", error });
    }
    this.#suspend(retry);
    const { state, outcome_unknown = false } = this.#records!.get(task.step.name) ?? {};
    // Without a policy, nothing reads the counters, so a long outage costs only one write.
    if (
      task.policy.backoff ||
      state !== "retrying" ||
      outcome_unknown !== history.outcome_unknown
    ) {
      const retry_at_ms = retry.delayMs === undefined ? undefined : nowMs + retry.delayMs;
      await this.#record(task, { ...history, state: "retrying", error, retry_at_ms });
    }
    throw ABANDON;
  }

  /** Commits a record, and returns the one that counts. `result` is JSON. */
  async #record(
    { step, inputHash }: Task,
    fields: Partial<NewStep>,
    result?: string,
  ): Promise<StoredStep> {
    const { service, probe } = this.host;
    const { event } = this.cx;
    const nowMs = this.#records!.nowMs();
    const { name, startedMs: started_ms = nowMs } = step;
    const own = {
      name,
      input_hash: inputHash,
      started_ms,
      duration_ms: nowMs - started_ms,
      ...fields,
    };
    const head = JSON.stringify(own);
    const json = result ? `${head.slice(0, -1)},"result":${result}}` : head;
    const refusal = result ? unrecordable(name) : `cannot record the step "${name}"`;
    const request = () => this.call.stepLog.recordStep(event, json);
    const response = await this.#send(request, refusal, result !== undefined);
    const record = response.step ?? {
      ...own,
      state: own.state ?? "succeeded",
      result: parse(result ?? "null") as Json,
      attempt: event.attempt,
    };
    this.#records!.apply(record, fields.after_failure ?? false);
    if (!probe || !isFinished(record)) return record;
    probe.finished(service, event, record);
    if (!probe.mustCrash) return record;
    const error = new Error(`the test crashes the handler after the step "${name}"`);
    throw this.#suspend({ outcome: "release", error });
  }

  /** Throws a recorded failure once no sibling step runs, so that no compensation overlaps one. */
  async #raise({ step, thrown, scope }: Task, record: StoredStep): Promise<never> {
    step.isUrgent = scope !== undefined && record.state === "cancelled";
    if (!step.parent) this.#failed.set(step, record);
    this.#nWaitingFailures += 1;
    this.#reviewSoon();
    await new Promise<void>((resolve) => (step.wake = resolve));
    this.#nWaitingFailures -= 1;
    if (this.isOver) throw ABANDON;
    this.#raised.push(record);
    if (this.call.hasReturned)
      this.cx.log.warn("a step has failed after its handler had ended", {
        step: step.name,
        error: record.error,
      });
    const failure = failureOf(record);
    // As a `cause`, it would invite the handler to take a branch that no later attempt takes.
    if (thrown instanceof Error) failure.stack += `\nCaused by: ${traceOf(thrown)}`;
    scope?.onFailure(failure);
    throw failure;
  }

  /** Schedules a review for when the handler has had its turn to start further steps. */
  #reviewSoon(): void {
    const isNeeded = this.#nWaitingFailures > 0 || this.#isHandlerStuck || this.#idle;
    if (this.#isReviewDue || !isNeeded) return;
    this.#isReviewDue = true;
    setImmediate(() => this.#review());
  }

  /** Once no call can make progress, raises one waiting failure or ends the attempt. */
  #review(): void {
    this.#isReviewDue = false;
    if (this.#active.size === 0) {
      if (this.#isHandlerStuck) this.call.abandon(this.call.cancellation ?? this.suspension?.error);
      this.#idle?.resolve();
      this.#idle = undefined;
      return;
    }
    const active = [...this.#active];
    const failed = active.filter((step) => step.wake);
    const blocked = new Set(failed.flatMap((step) => [...step.blocked]));
    if (!active.every((step) => blocked.has(step))) return;
    // Inner failures go first. The order must not depend on timing, or `Promise.all` would replay another error.
    failed.sort(
      (a, b) =>
        b.blocked.size - a.blocked.size ||
        Number(b.isUrgent) - Number(a.isUrgent) ||
        compareUtf8(a.name, b.name),
    );
    failed[0]!.wake!();
  }

  /**
   * Repeats a request until it is answered or the attempt is interrupted. A timeout does not stop one that `hasResult`.
   * `refusal` explains a 413.
   */
  async #send<T>(request: () => Promise<T>, refusal: string, hasResult = false): Promise<T> {
    let nFailures = 0;
    try {
      while (!this.call.cancellation || (hasResult && this.call.isOverdue)) {
        try {
          return await request();
        } catch (cause) {
          if (!(cause instanceof RequestError))
            throw this.#suspend({ outcome: "retry", error: cause });
          if (cause.status === 413) throw this.#refuse(refusal, cause);
          if (!isOutage(cause) || cause.status === 507) throw this.#suspend(suspensionOf(cause));
          if (++nFailures === 1) this.#nStalled += 1;
          await sleep(Math.max(cause.retryAfterMs, backoffMs(nFailures - 1, BACKOFF_MS_MAX)));
        }
      }
      throw ABANDON;
    } finally {
      if (nFailures > 0) this.#nStalled -= 1;
    }
  }

  #rejectRace(loser: ActiveStep, action: string): typeof ABANDON {
    const error = new Error(
      `the handler ${action} while the step "${loser.name}" was still running in a race, but a retry might take another branch; use the step's timeout option, or wrap the race in a step; in a concurrency pool, race the promises from finally()`,
    );
    return this.#suspend({ outcome: "retry", error });
  }

  #blame(step: ActiveStep, action: string, advice = ""): Error {
    const error = new Unstorable(
      `cannot ${action} inside the step "${step.name}", because a retry replays only the step's result; do it after the step${advice}`,
    );
    step.isTainted = true;
    this.#suspend({ outcome: "unstorable", error });
    return error;
  }

  #orRefuse<T>(message: string, work: () => T): T {
    try {
      return work();
    } catch (cause) {
      throw this.#refuse(message, cause);
    }
  }

  #refuse(message: string, cause?: unknown): typeof ABANDON {
    const error = new Unstorable(message, cause === undefined ? undefined : { cause });
    return this.#suspend({ outcome: "unstorable", error });
  }

  #suspend(suspension: Suspension): typeof ABANDON {
    this.suspension = prevailing(this.suspension, suspension);
    return ABANDON;
  }
}

/** The error that a failed or cancelled record stands for. */
export function failureOf({
  name,
  state,
  error = "",
  outcome_unknown = false,
}: StoredStep): StepFailed {
  if (state === "cancelled") return new StepCancelled(name);
  return new StepFailed(name, error, { outcomeUnknown: outcome_unknown });
}

function suspensionOf(cause: RequestError): Suspension {
  const error = new Error("the cluster no longer accepts steps from this attempt", { cause });
  if (cause.status === 507) return { outcome: "no_capacity", error };
  return { outcome: cause.status === 410 ? "release" : "unavailable", error };
}

function ignore(): void {}

function unrecordable(name: string): string {
  return `the step "${name}" ran and took effect, but its result cannot be recorded`;
}
