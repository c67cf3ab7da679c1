// The steps of one attempt: it replays recorded outcomes, has the other steps called, and hands the results over.
//
// A step resolves with its recorded value or rejects with its recorded failure. Anything else suspends the attempt: the
// step's promise never settles, no new outermost step starts, and the handler is abandoned once the running steps end.
//
// A promise cannot be dropped, so the library infers which steps the handler has left behind. A step is *overtaken* if
// the handler has got another result since it called that step. It is a *rival* if something else than a result, such
// as a timer, has woken the handler while it may be in a race. A replay could not repeat that, so the attempt fails.

import { setTimeout } from "#platform";
import { ActiveStep } from "./active-step.js";
import { Diverged, StepFailed, Unstorable, traceOf } from "./errors.js";
import { Gate } from "./gate.js";
import { copy } from "./json.js";
import { compareUtf8 } from "./key.js";
import type { StoredStep } from "./protocol.js";
import type { Schema } from "./schema.js";
import {
  type RunScope,
  StepCaller,
  type StepHost,
  type SteppingCall,
  type SteppingCx,
  type Task,
} from "./step-caller.js";
import { type Suspension, policyOf, prevailing } from "./step-policy.js";
import { type Decide, wins } from "./step-promise.js";
import { StepRecords, failureOf, isFailure, isFinished, mayHaveEffect } from "./step-records.js";
import { StepRequests, UNSETTLED } from "./step-requests.js";
import type { StepOptions } from "./step-types.js";
import { checkReplayed, decodeResult, hashInput, problemOfName } from "./step-values.js";
import { monotonicMs } from "./time.js";

/** A handler that awaits an abandoned step fails this long before its timeout, which would not say why. */
const STRANDED_MARGIN_MS = 100;

/** The races that a step has won. */
const decided = new WeakSet<Decide>();

export interface AnyStepOptions extends StepOptions {
  result?: Schema | undefined;
}

export class Steps {
  /** Decides the attempt's outcome, whatever the handler does. */
  suspension: Suspension | undefined;
  /** Whether handler code has been given a promise that never settles. */
  isHandlerStuck = false;
  /** Set once a workflow's function has stopped. */
  isClosed = false;
  readonly gate = new Gate(() => this.#rest());
  readonly requests: StepRequests;
  /** The steps whose promises can still settle, the newest last. */
  readonly active = new Map<ActiveStep, Task>();
  /** The failures that this attempt has thrown. */
  readonly raised: StoredStep[] = [];
  readonly #names = new Set<string>();
  /** The outermost steps that have thrown a failure, or are waiting to. */
  #failed: Map<ActiveStep, StoredStep> | undefined;
  #opening: Promise<void> | undefined;
  #caller: StepCaller | undefined;
  #nResults = 0;
  /** The rivals of the last thing, other than a result, that has woken the handler. */
  #rivals: readonly ActiveStep[] = [];
  /** The latest step that the handler has abandoned, now or in an earlier attempt. */
  #abandoned: string | undefined;
  #strandedTimer: NodeJS.Timeout | undefined;
  #ending: PromiseWithResolvers<void> | undefined;

  constructor(
    private readonly host: StepHost,
    private readonly call: SteppingCall,
    private readonly cx: SteppingCx,
  ) {
    this.requests = new StepRequests(call, cx.event, (suspension) => this.suspend(suspension));
  }

  /** Set once the steps are opened. */
  get records(): StepRecords | undefined {
    return this.#caller?.records;
  }

  /** The newest running step. */
  get current(): ActiveStep | undefined {
    return [...this.active.keys()].findLast((step) => step.startedMs !== undefined && !step.raise);
  }

  /** The step whose call runs this code. */
  get enclosing(): ActiveStep | undefined {
    return ActiveStep.enclosing(this);
  }

  /** Resolves when no step is active or being recorded. It is `undefined` if none is now. */
  get ending(): Promise<void> | undefined {
    if (this.active.size === 0 && !this.#caller?.writes) return undefined;
    return (this.#ending ??= Promise.withResolvers()).promise;
  }

  get unreached(): string[] {
    return this.records?.unreached(this.#names) ?? [];
  }

  /** The name of the step that rides with the turn, instead of having a record. */
  get lastStep(): string | undefined {
    return this.#caller?.lastStep?.fields.name;
  }

  /** An outermost step whose outcome is open, and that no other step has overtaken. */
  get leading(): ActiveStep | undefined {
    for (const step of this.active.keys())
      if (!step.parent && !step.raise && !this.#isOvertaken(step)) return step;
    return undefined;
  }

  /** Whether the attempt is suspended or interrupted. */
  get isOver(): boolean {
    return this.suspension !== undefined || this.call.cancellation !== undefined;
  }

  get mayDefer(): boolean {
    return this.active.size === 1 && !this.isOver && !this.isClosed && !this.#caller?.writes;
  }

  get isCrashTest(): boolean {
    return this.host.probe?.mustCrash ?? false;
  }

  /** The time until the handler's timeout. */
  get leftMs(): number {
    return (this.call.deadline ?? Infinity) - monotonicMs();
  }

  isActive(name: string): boolean {
    return [...this.active.keys()].some((step) => step.name === name);
  }

  /** Throws if a test wants a workflow run to crash before its ack. */
  crashIfTesting(): void {
    if (!this.host.probe?.losesAck(this.host.service, this.cx.event)) return;
    const error = new Error("the test crashes the workflow before its ack");
    this.suspend({ outcome: "release", error });
    throw error;
  }

  /** Whether an error is a step's final failure that the handler has not started to compensate. */
  isUnhandledFailure(error: unknown): boolean {
    const record = error instanceof StepFailed ? this.records?.get(error.step) : undefined;
    return record?.state === "failed" && !record.handled;
  }

  run(
    name: string,
    call: Task["call"],
    options: AnyStepOptions = {},
    scope?: RunScope,
  ): Promise<unknown> {
    const parent = this.enclosing;
    if (this.call.hasReturned && !parent && !this.isOver) {
      this.cx.log.warn(
        `the step "${name}" was not run, because its handler had ended; is an await missing?`,
      );
      return new Promise(() => {});
    }
    const rivals = parent ? [] : this.#wake();
    const step = new ActiveStep(this, name, parent, this.#nResults);
    for (const other of this.active.keys()) step.hasCompany ||= other.hasCompany;
    if (!parent) this.#excuseRunningCalls();
    step.onAwait = () => this.#noteAwait(step);
    if (!parent && !scope?.recorded) step.onRace = (decide) => this.#noteRace(step, decide);
    try {
      const task = this.#accept(step, call, options, scope);
      if (scope?.recorded) this.#deliver(task, scope.recorded.record, scope.recorded.order);
      else void this.#obtain(task, rivals);
    } catch (error) {
      this.#giveUp(step, error);
    }
    return step;
  }

  /** Calls `resume` once `work` has ended and the handler is idle. Until then, it gets no other result. */
  inline(work: Promise<unknown> | undefined, resume: () => void): void {
    const place = this.gate.reserve("inline");
    const release = () => {
      this.#keepRunningRivals();
      resume();
    };
    if (work) void work.then(() => this.gate.fill(place, release));
    else this.gate.fill(place, release);
  }

  /** Fails the attempt if a timer may have beaten a step that is still active. */
  checkRivals(action: string): void {
    const [rival] = this.#wake();
    if (rival) this.#rejectRace(rival, action);
  }

  /** Abandons the steps that have lost a race. Returns a running step that has not, and then abandons none. */
  abandonLosers(action: string): ActiveStep | undefined {
    if (this.active.size === 0) return undefined;
    this.checkRivals(action);
    if (this.suspension) return undefined;
    const running = [...this.active.keys()].filter((step) => !step.parent && !step.hasEnded);
    const forgotten = running.find((step) => !step.isAwaited || !this.#isOvertaken(step));
    if (forgotten) return forgotten;
    for (const step of running) {
      if (!step.raceOf && step.startedMs !== undefined) {
        const text = "a running step is abandoned; if it has not lost a race, an await is missing";
        this.cx.log.warn(text, { step: step.name });
      }
      this.abandon(step);
    }
    return undefined;
  }

  /** Abandons the steps that are known to have lost a race. */
  abandonRaced(): void {
    for (const step of this.active.keys()) if (hasLostRace(step)) this.abandon(step);
  }

  /** Interrupts an unfinished step, whose promise then never settles. No replay calls it again. */
  abandon(step: ActiveStep): void {
    const task = this.active.get(step);
    if (!task || step.hasEnded) return;
    const left = [...this.active.keys()].filter((other) => other === step || other.isInside(step));
    for (const one of left) {
      if (one.hasEnded) continue;
      one.isAbandoned = true;
      one.markStuck();
      this.#giveUp(one, UNSETTLED);
    }
    step.interrupt(new DOMException(`the step "${step.name}" has lost a race`, "AbortError"));
    if (step.parent) return;
    this.#abandoned = step.name;
    this.#caller?.abandon(task);
  }

  /** Resolves once the abandoned steps are recorded. It is `undefined` if they are. */
  get writes(): Promise<unknown> | undefined {
    return this.#caller?.writes;
  }

  /** Records the step that was to ride with the turn. */
  recordLast(): Promise<unknown> | undefined {
    this.#caller?.recordLast();
    return this.writes;
  }

  /** The handler has returned normally. Its ack must not hide a step whose outcome it never saw. */
  checkAwaited(): void {
    if (this.suspension || (this.call.cancellation && !this.call.isOverdue)) return;
    const forgotten = this.abandonLosers("returned");
    if (forgotten)
      this.refuse(
        `the handler returned while the step "${forgotten.name}" was running; await every step, and use its timeout option instead of a timer`,
      );
    // After catching one failure, a handler may ignore those of its siblings.
    const failed = [...(this.#failed ?? [])];
    if (failed[0] && !failed.some(([step]) => step.isAwaited))
      this.suspend({ outcome: "step_failed", error: failureOf(failed[0][1]) });
  }

  /** Resolves once the earlier events of the key are committed, which an opening ensures. */
  whenEarlierCommitted(): Promise<void> {
    return this.#open().catch(() => this.abandonCaller());
  }

  /** The node has found no steps. A test that repeats the call may have recorded some since. */
  skipOpening(now_ms: number): void {
    if (!this.host.probe) this.#begin(new StepRecords({ key_prefix: "", steps: [], now_ms }));
  }

  /** Handler code runs beside the active steps, so they are not to blame if the state changes. */
  noteHandlerCode(): void {
    for (const step of this.active.keys()) step.hasCompany = true;
  }

  /** Throws inside a step, because a replay would skip this action. */
  forbid(action: string): void {
    const step = this.enclosing;
    if (step) throw this.blame(step, action);
    this.#excuseRunningCalls();
  }

  /** Suspends the attempt for a failure that the running code has met, and that a retry may not meet. */
  fail(suspension: Suspension): void {
    const step = this.enclosing;
    if (step) step.isTainted = true;
    this.suspend(suspension);
  }

  /** A promise that never settles, for code whose attempt is suspended or interrupted. */
  abandonCaller(): Promise<never> {
    this.enclosing?.markStuck();
    this.isHandlerStuck = true;
    this.gate.reviewSoon();
    return new Promise(() => {});
  }

  suspend(suspension: Suspension): typeof UNSETTLED {
    this.suspension = prevailing(this.suspension, suspension);
    return UNSETTLED;
  }

  refuse(message: string, cause?: unknown, Kind = Unstorable): typeof UNSETTLED {
    const error = new Kind(message, cause === undefined ? undefined : { cause });
    return this.suspend({ outcome: "unstorable", error });
  }

  blame(step: ActiveStep, action: string, advice = ""): Error {
    const error = new Unstorable(
      `cannot ${action} inside the step "${step.name}", because a retry replays only the step's result; do it after the step${advice}`,
    );
    step.isTainted = true;
    this.suspend({ outcome: "unstorable", error });
    return error;
  }

  /** As {@link noteHandlerCode}, but steps that merely start together stay accountable. */
  #excuseRunningCalls(): void {
    for (const step of this.active.keys()) step.hasCompany ||= step.startedMs !== undefined;
  }

  #isOvertaken(step: ActiveStep): boolean {
    return step.nEarlierResults < this.#nResults;
  }

  /** Notes that handler code runs, and returns the rivals that are still active. */
  #wake(): readonly ActiveStep[] {
    if (!this.gate.isAwake) {
      this.gate.wake();
      // A workflow has no other reason to wake up, so there any awaited step may be in a race.
      const mayRace = (step: ActiveStep) =>
        step.raceOf || (step.isAwaited && this.cx.event.activation);
      this.#rivals = [...this.active.keys()].filter((step) => !step.parent && mayRace(step));
    }
    return this.#rivals.filter((step) => this.active.has(step) && !hasLostRace(step));
  }

  /** A timer's branch may get other results before its first effect. Only a running call makes a retry end differently. */
  #keepRunningRivals(): void {
    this.#rivals = this.#rivals.filter((step) => step.startedMs !== undefined);
  }

  #noteAwait(step: ActiveStep): void {
    const { enclosing } = this;
    if (!enclosing) this.#wake();
    step.isAwaited = true;
    if (!enclosing) return;
    step.addDependent(enclosing);
    this.gate.reviewSoon();
  }

  #noteRace(step: ActiveStep, decide: Decide): Decide {
    const wasActive = this.active.has(step);
    step.raceOf = decide;
    return (value) => {
      const hasLost = !wins(decide, value);
      decided.add(decide);
      if (hasLost && wasActive && step.rank === step.nEarlierResults + 1)
        this.#rejectRace(step, "went on");
    };
  }

  #rejectRace(loser: ActiveStep, action: string): typeof UNSETTLED {
    const error = new Error(
      `the handler ${action} while the step "${loser.name}" was still running in a race with a timer or other I/O, but a replay might take another branch; use the step's timeout option, or wrap the race in a step`,
    );
    return this.suspend({ outcome: "retry", error });
  }

  /** In a suspended attempt, only inner steps continue, so that the step around them can finish. */
  #mayContinue({ parent, isAbandoned }: ActiveStep): boolean {
    return !isAbandoned && !this.call.cancellation && !(parent ? parent.isFutile : this.suspension);
  }

  /** Validates a step's arguments, and makes it active. */
  #accept(
    step: ActiveStep,
    call: Task["call"],
    options: AnyStepOptions,
    scope: RunScope | undefined,
  ): Task {
    const { name } = step;
    if (!this.#mayContinue(step)) throw UNSETTLED;
    if (!scope) this.#useName(name);
    this.#names.add(name);
    if (typeof call !== "function")
      throw this.refuse(
        `the step "${name}" needs a function, not its result; write (key) => call(key)`,
      );
    let refusal = `the step "${name}" has an invalid option`;
    try {
      const policy = policyOf(options);
      refusal = `cannot encode the input of the step "${name}"`;
      const inputHash = hashInput(options.input);
      const place = scope && scope.role !== "effect" ? this.gate.reserve("inline") : undefined;
      const task = { step, call, policy, inputHash, schema: options.result, scope, place };
      this.active.set(step, task);
      return task;
    } catch (cause) {
      throw this.refuse(refusal, cause);
    }
  }

  #useName(name: string): void {
    if (this.call.isBatch) throw this.refuse("a batch handler cannot run steps");
    if (this.cx.event.given_up) {
      throw this.refuse(
        "a dead-letter handler cannot run steps; have it emit an event that the service handles",
      );
    }
    const problem = problemOfName(name);
    if (problem) throw this.refuse(`the name of a step ${problem}`);
    if (this.#names.has(name)) {
      throw this.refuse(
        `the step "${name}" is used twice in one attempt; give each step its own name`,
      );
    }
  }

  #open(): Promise<void> {
    this.#opening ??= this.requests.open().then((opened) => this.#begin(new StepRecords(opened)));
    return this.#opening;
  }

  #begin(records: StepRecords): void {
    this.#caller = new StepCaller(this.host, this.call, this.cx, this, records);
  }

  /** Finds the step's finished record among the event's, or has the step called. */
  async #obtain(task: Task, rivals: readonly ActiveStep[]): Promise<void> {
    const { step, scope } = task;
    try {
      if (!this.#caller) await this.#open();
      const caller = this.#caller!;
      const earlier = caller.records.get(step.name);
      if (step.isAbandoned) return;
      if (earlier && isFinished(earlier))
        return this.#deliver(task, earlier, caller.records.orderOf(earlier));
      const admits = earlier && mayHaveEffect(earlier) ? undefined : scope?.isDue;
      // An inline step holds up the gate, so it cannot wait for it.
      await (task.place ??
        this.gate.whenDue(() => !admits || !this.#mayContinue(step) || admits()));
      if (!step.isAbandoned) caller.recordLast();
      while (caller.writes) await caller.writes;
      if (!this.#mayContinue(step)) throw UNSETTLED;
      // The loser finishes before the attempt ends, so the next attempt replays it.
      const loser = rivals.find((rival) => rival.startedMs !== undefined);
      if (loser) throw this.#rejectRace(loser, `started the step "${step.name}"`);
      const record = await caller.resume(task);
      if (!step.isAbandoned) this.#deliver(task, record, undefined);
    } catch (error) {
      this.#giveUp(step, error);
    }
  }

  /** Puts a finished record before the gate. A replayed one has an `order`. */
  #deliver(task: Task, record: StoredStep, order: number | undefined): void {
    const { step, inputHash, scope } = task;
    step.hasEnded = true;
    // A deploy may add or remove the input of a step, so only two hashes can differ.
    if (record.input_hash && inputHash && record.input_hash !== inputHash) {
      const text = `the step "${step.name}" was recorded with a different input, so its result does not belong to this call`;
      throw this.refuse(text, undefined, Diverged);
    }
    if (record.abandoned) {
      this.#abandoned = step.name;
      // Whatever has beaten it may take as long again.
      if (!this.isOver) this.call.allowUntil?.((this.call.deadline ?? 0) + record.duration_ms);
      throw UNSETTLED;
    }
    if (isFailure(record)) return this.#holdFailure(task, record, order !== undefined);
    const value = this.#valueOf(task, record, order !== undefined);
    const release = () => {
      // A timeout alone holds back no result, because this may be the last step.
      const hasOnlyTimedOut = !this.suspension && (this.call.isOverdue || !this.call.cancellation);
      if (!hasOnlyTimedOut && !this.#mayContinue(step)) return this.#giveUp(step, UNSETTLED);
      if (this.call.hasReturned && !step.parent && !step.raceOf) {
        const text = "a step succeeded after its handler had ended; is an await missing?";
        this.cx.log.warn(text, { step: step.name });
      }
      this.#settle(task);
      scope?.onRelease(record, undefined, order !== undefined);
      step.resolve(value);
    };
    if (task.place || order === undefined)
      this.gate.fill((task.place ??= this.gate.reserve("live")), release);
    else this.gate.replay(order, release);
  }

  #valueOf({ step, schema, scope }: Task, { result = null }: StoredStep, isReplayed: boolean) {
    // A run keeps the record for its turn or a repeated call, so the function must not be able to change it.
    if (!schema) return scope ? copy(result) : result;
    const misfit = `the recorded result of the step "${step.name}" does not match its schema`;
    let value;
    try {
      value = decodeResult(schema, result);
    } catch (cause) {
      throw this.refuse(misfit, cause, Diverged);
    }
    try {
      if (isReplayed) checkReplayed(schema, result);
    } catch (cause) {
      // During a rolling deploy, another instance may know both fields.
      if (scope) throw this.refuse(misfit, cause, Diverged);
      throw this.suspend({ outcome: "retry", error: new Error(misfit, { cause }) });
    }
    return value;
  }

  /** A recorded failure is thrown once no sibling step runs, so that no compensation overlaps one. */
  #holdFailure(task: Task, record: StoredStep, isReplayed: boolean): void {
    const { step, scope, thrown, place } = task;
    if (!this.#mayContinue(step)) throw UNSETTLED;
    step.isUrgent = scope !== undefined && record.state === "cancelled";
    if (!step.parent) (this.#failed ??= new Map()).set(step, record);
    if (place) this.gate.vacate(place);
    this.gate.reviewSoon();
    step.raise = () => {
      if (this.isOver) return this.#giveUp(step, UNSETTLED);
      this.raised.push(record);
      if (this.call.hasReturned) {
        const fields = { step: step.name, error: record.error };
        this.cx.log.warn("a step has failed after its handler had ended", fields);
      }
      const failure = failureOf(record);
      // As a `cause`, it would invite the handler to take a branch that no later attempt takes.
      if (thrown instanceof Error) failure.stack += `\nCaused by: ${traceOf(thrown)}`;
      this.gate.wake();
      this.#settle(task);
      scope?.onRelease(record, failure, isReplayed);
      step.reject(failure);
    };
  }

  /** The handler is about to get this step's outcome. */
  #settle({ step, scope }: Task): void {
    this.active.delete(step);
    this.#keepRunningRivals();
    if (step.parent) return;
    if (!scope || scope.role === "effect") step.rank = ++this.#nResults;
    this.noteHandlerCode();
  }

  /** Leaves a step's promise unsettled. */
  #giveUp(step: ActiveStep, error: unknown): void {
    if (error !== UNSETTLED) this.suspend({ outcome: "retry", error });
    const place = this.active.get(step)?.place;
    if (place) this.gate.vacate(place);
    this.active.delete(step);
    step.leaveUnsettled();
    this.isHandlerStuck ||= this.isOver && !step.isAbandoned;
    this.gate.reviewSoon();
  }

  /** The handler is idle, and has no result to get. */
  #rest(): void {
    if (!this.isClosed) this.#caller?.recordLast();
    if (this.active.size > 0) {
      this.#caller?.watchCalls();
      return this.#raiseFailure();
    }
    if (this.#caller?.writes) return;
    if (this.isHandlerStuck) this.call.abandon(this.call.cancellation ?? this.suspension?.error);
    else if (this.#abandoned && !this.#ending) this.#watchStranded();
    this.#ending?.resolve();
    this.#ending = undefined;
  }

  /** Once no call can make progress, raises one waiting failure. */
  #raiseFailure(): void {
    const active = [...this.active.keys()];
    const failed = active.filter((step) => step.raise);
    if (failed.length === 0) return;
    // Inner failures go first. The order must not depend on timing, or `Promise.all` would replay another error.
    failed.sort(
      (a, b) =>
        b.blocked.size - a.blocked.size ||
        Number(b.isUrgent) - Number(a.isUrgent) ||
        compareUtf8(a.name, b.name),
    );
    const blocked = new Set(failed.flatMap((step) => [...step.blocked]));
    // A new step may be waiting for the step around an inner failure.
    const isHeld = (step: ActiveStep) =>
      failed[0]!.parent !== undefined && !step.parent && !step.hasEnded && !step.startedMs;
    if (active.every((step) => blocked.has(step) || isHeld(step))) failed[0]!.raise!();
  }

  /** Fails a handler that seems to await an abandoned step. Until its timeout, it may also be busy with other I/O. */
  #watchStranded(): void {
    if (this.isClosed || this.call.hasReturned || this.#strandedTimer) return;
    const delayMs = this.leftMs - STRANDED_MARGIN_MS;
    if (delayMs > 2 ** 30) return;
    if (delayMs > 1) {
      const recheck = () => ((this.#strandedTimer = undefined), this.gate.reviewSoon());
      this.#strandedTimer = setTimeout(recheck, delayMs).unref();
      return;
    }
    const text = `the handler seems to await the step "${this.#abandoned}", which was abandoned because the handler had gone on without it; await a step before any wait, and use its timeout option instead of a timer`;
    // A cancelled or overdue attempt has its outcome, but that is withheld until the handler ends.
    if (!this.isOver) this.refuse(text, undefined, Diverged);
    void this.abandonCaller();
  }
}

function hasLostRace({ raceOf }: ActiveStep): boolean {
  return raceOf !== undefined && decided.has(raceOf);
}
