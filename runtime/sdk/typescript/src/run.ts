// A run: the events that one worker handles in order, with the state and the entries that pass between them.

import { clearTimeout, setTimeout } from "#platform";
import { Call, type CallHost, RELEASE, type Work } from "./call.js";
import { logOf } from "./delivery.js";
import { RequestError } from "./errors.js";
import type { Journal } from "./journal.js";
import type { Handler } from "./plan.js";
import { InboxCall } from "./postgres/inbox.js";
import {
  type LeasedEvent,
  type OpenedSteps,
  type Outcome,
  type RunningEvent,
  type StoredStep,
  TIMER_TYPE,
  type TimerData,
} from "./protocol.js";
import type { Registry } from "./registry.js";
import { type Finished, OVERDUE, OutcomeQueue, type Reporter } from "./reporter.js";
import { Row } from "./row.js";
import type { StepLog } from "./step-requests.js";
import type { Subscription } from "./subscription.js";
import { monotonicMs } from "./time.js";
import type { Slot, Watchdog } from "./watchdog.js";

/** After this time, a run gives its unstarted events back, so that a slow event holds up no other. */
export const RUN_MS_MAX = 20;
/** An interrupted handler that has not ended after this time gives up its worker. */
const OVERDUE_AFTER_MS = 100;
const INTERRUPTED: Outcome = { outcome: "release" };

export interface RunHost extends CallHost {
  readonly subscription: Subscription;
  readonly registry: Registry;
  readonly reporter: Reporter;
  readonly watchdog: Watchdog;
  readonly journal: Journal | undefined;
  readonly isRepeating: boolean;
  readonly onOutcome: ((service: string, outcome: Outcome) => void) | undefined;
  /** Asks for a `tick` at this time, or earlier. */
  wakeBy(time: number): void;
}

let nRuns = 0;

export class Run implements StepLog {
  startedAt = Infinity;
  readonly #worker = nRuns++;
  readonly #slot: Slot;
  /** The index of the first unstarted event. */
  #next = 0;
  #call: Work | undefined;
  /** Whether the call goes on after its timeout. It is then the last of the run. */
  #hasTimedOut = false;
  /** Outcomes that wait to share a report with the rest of the run. */
  readonly #finished: Finished[] = [];
  /** Events whose outcomes wait for an interrupted handler to end. */
  #withheld: Set<LeasedEvent> | undefined;
  readonly #queue = new OutcomeQueue(() => this.#review());
  #onConfirmed: (() => void) | undefined;
  // The events of a key are adjacent, so only the latest key matters.
  #row: Row | undefined;
  #failedKey: string | undefined;

  /** `onDone` is called once the run holds no token any more. */
  constructor(
    private readonly host: RunHost,
    readonly events: readonly LeasedEvent[],
    private readonly onDone: (run: Run) => void,
  ) {
    this.#slot = host.watchdog.watch(host.plan.name, events[0]!.token);
  }

  /** The events of the running handler. */
  get runningEvents(): readonly LeasedEvent[] {
    return this.#call?.events ?? [];
  }

  /** The events that are unstarted, running, or have an unconfirmed outcome. */
  get heldEvents(): LeasedEvent[] {
    const ended = [...this.#queue.items, ...this.#finished].map(({ event }) => event);
    const started = new Set([...ended, ...(this.#withheld ?? []), ...this.runningEvents]);
    return this.events.filter((event, index) => index >= this.#next || started.has(event));
  }

  /** Lists its running and overdue events for a heartbeat. */
  describe(now: number): RunningEvent[] {
    const { startedAt = this.startedAt, activity } = this.#call ?? {};
    const for_ms = Math.max(Math.floor(now - startedAt), 0);
    return [
      ...this.runningEvents.map(({ token }) => ({ token, for_ms, ...activity })),
      ...Array.from(this.#withheld ?? [], ({ token }) => ({ token, for_ms })),
    ];
  }

  start(now: number): void {
    this.startedAt = now;
    this.#advance();
  }

  /** Enforces the time limits of the run and of its handler. */
  tick(now: number): void {
    const call = this.#call;
    if (!call) return;
    const isLate = now >= call.deadline;
    if (isLate && call.extend?.()) {
      this.#hasTimedOut = true;
      setTimeout(() => this.repeatOverdue(), OVERDUE_AFTER_MS).unref();
    } else if (isLate) {
      this.#end(call, call.timeOut());
    }
    if (isLate || now - this.startedAt >= RUN_MS_MAX) this.releaseRest();
    this.#askForTick();
  }

  /** Reports the finished events and gives the unstarted ones back. A running handler goes on. */
  releaseRest(): void {
    while (this.#next < this.events.length) {
      this.#finished.push({ event: this.events[this.#next++]!, outcome: RELEASE });
    }
    this.#reportFinished();
  }

  /** Ends the work on a cancelled event, and on its key's later events. */
  cancel(event: LeasedEvent): void {
    if (this.#interrupt(event, "the event was cancelled"))
      logOf(this.host, event).info("the event was cancelled, so its handler is told to end");
    for (const later of this.#queue.items)
      if (later.outcome !== OVERDUE && this.#buildsOn(later.event, event)) later.outcome = RELEASE;
  }

  /** Ends the work on an event that another instance may get. */
  fence(event: LeasedEvent, reason: string): void {
    if (this.#withheld?.delete(event)) return this.#review();
    // A node reclaims only each key's first event, which keeps the others from moving. So a batch can continue.
    const running = this.runningEvents;
    if (event.key && running[running.indexOf(event) - 1]?.key === event.key) return;
    // A token is also stale if its outcome has counted.
    const isUnstarted = this.events.indexOf(event) >= this.#next;
    const isUnreported = running.includes(event) || this.#finished.some((it) => it.event === event);
    if ((isUnstarted || isUnreported) && this.#interrupt(event, reason))
      logOf(this.host, event).warn("the handler has lost its event, which will come again", {
        reason,
      });
  }

  /** Frees the workers of overdue handlers, which a new node counts as busy. */
  repeatOverdue(): void {
    for (const event of this.#withheld ?? []) this.#reportOverdue(event);
    if (this.#hasTimedOut) for (const event of this.runningEvents) this.#reportOverdue(event);
  }

  /** Announces that the running handler may block the event loop until this deadline. */
  holdUntil(deadline: number): void {
    if (this.#call) this.#slot.begin(this.#call.events[0]!.token, this.#call.startedAt, deadline);
  }

  /** A handler with steps may take long, so it is the last of its run. The node takes the later events back. */
  async openSteps(event: LeasedEvent, fromStep: number): Promise<OpenedSteps> {
    if (fromStep > 0) return this.#sendStep(event, "open_steps", `,"from_step":${fromStep}`);
    const later = this.events.slice(this.#next);
    this.#next = this.events.length;
    this.#reportFinished();
    while (this.#queue.items.length > 0 && event !== this.events[0])
      await new Promise<void>((resolve) => (this.#onConfirmed = resolve));
    try {
      return await this.#sendStep(event, "open_steps", "");
    } catch (error) {
      for (const event of later) this.#report({ event, outcome: RELEASE });
      throw error;
    }
  }

  recordStep(event: LeasedEvent, step: string): Promise<{ step?: StoredStep | undefined }> {
    return this.#sendStep(event, "record_step", `,"step":${step}`);
  }

  #sendStep<T>(event: LeasedEvent, op: "open_steps" | "record_step", fields: string): Promise<T> {
    if (this.#queue.isVoid(event)) {
      const detail = "the result of an earlier event of the key was not stored";
      return Promise.reject(new RequestError({ detail, status: 410, retry: "never" }));
    }
    const body = `{"token":"${event.token}"${fields}}`;
    return this.host.subscription.sendStep<T>(op, body).catch((error) => {
      const isFenced = error instanceof RequestError && error.status === 410;
      if (isFenced && this.runningEvents.includes(event)) this.fence(event, error.message);
      throw error;
    });
  }

  #buildsOn(later: LeasedEvent, event: LeasedEvent): boolean {
    const { events } = this;
    return (
      Boolean(event.key) && later.key === event.key && events.indexOf(later) > events.indexOf(event)
    );
  }

  /** Releases the unstarted events, and interrupts the handler if it depends on this event. Returns whether it did. */
  #interrupt(event: LeasedEvent, reason: string): boolean {
    const call = this.#call;
    const isAffected = this.runningEvents.some((it) => it === event || this.#buildsOn(it, event));
    if (call && isAffected) {
      this.#end(
        call,
        call.events.map(() => INTERRUPTED),
      );
      call.cancel(new DOMException(reason, "AbortError"));
    }
    this.releaseRest();
    return isAffected;
  }

  #reportFinished(): void {
    for (const finished of this.#finished) if (!this.#withhold(finished)) this.#report(finished);
    this.#finished.length = 0;
    this.#review();
  }

  #report(finished: Finished): void {
    this.host.reporter.add(this.#queue, finished);
  }

  #reportOverdue(event: LeasedEvent): void {
    if (!this.#queue.items.some((it) => it.event === event))
      this.#report({ event, outcome: OVERDUE });
  }

  /** An interrupted handler's outcome waits until it has ended, so that no retry runs beside it. */
  #withhold(finished: Finished): boolean {
    const { event, outcome } = finished;
    const mayRun =
      outcome === INTERRUPTED || outcome.outcome === "timeout" || outcome.outcome === "unavailable";
    const ending = mayRun && this.host.stragglers.endingOf(event);
    if (!ending) return false;
    (this.#withheld ??= new Set()).add(event);
    const timer = setTimeout(() => this.#reportOverdue(event), OVERDUE_AFTER_MS);
    void ending.then(() => {
      clearTimeout(timer);
      this.#withheld?.delete(event);
      this.#report(finished);
    });
    return true;
  }

  #review(): void {
    const queue = this.#queue;
    queue.isComplete = this.#next === this.events.length && !this.#call && !this.#withheld?.size;
    if (queue.items.length > 0) return;
    this.#onConfirmed?.();
    if (!queue.isComplete) return;
    this.#slot.free();
    this.onDone(this);
  }

  /** Handles events until a handler has to wait or the run ends. */
  #advance(): void {
    while (!this.#call) {
      const event = this.events[this.#next];
      const isOverdue = this.#next > 0 && monotonicMs() - this.startedAt >= RUN_MS_MAX;
      if (!event || isOverdue) return this.releaseRest();
      const handler = this.host.plan.handlerOf(event);
      if (!handler || this.#followsFailure(event)) {
        this.#next += 1;
        this.#record(event, handler ? RELEASE : this.#withoutHandler(event));
        continue;
      }
      if (event.key !== this.events[this.#next - 1]?.key || event.state || !this.#row)
        this.#row = this.host.plan.isStateful ? new Row(event.state) : undefined;
      const events = this.#take(handler);
      for (const started of events)
        this.host.journal?.start(this.host.service, this.#worker, started);
      this.#begin(handler, events, this.host.isRepeating);
    }
  }

  /** Takes the events of the next call. An event that has failed before goes alone. */
  #take(handler: Handler): LeasedEvent[] {
    const { plan } = this.host;
    const first = this.#next++;
    const fits = (event: LeasedEvent | undefined) =>
      event?.attempt === 1 && !event.given_up && plan.handlerOf(event) === handler;
    if (handler.isBatch && fits(this.events[first])) {
      while (this.#next - first < plan.batchSize && fits(this.events[this.#next])) this.#next += 1;
    }
    return this.events.slice(first, this.#next);
  }

  #begin(handler: Handler, events: readonly LeasedEvent[], isDiscarded: boolean): void {
    const { database } = this.host.plan;
    const call: Work = database
      ? new InboxCall(this.host, handler, events, database, this)
      : new Call(this.host, handler, events, this);
    this.#call = call;
    this.holdUntil(call.deadline);
    const result = call.start(this.#row);
    if (Array.isArray(result)) return this.#returned(call, result, isDiscarded);
    this.#askForTick();
    void result.then((outcomes) => {
      this.#returned(call, outcomes, isDiscarded);
      this.#advance();
    });
  }

  /** A handler that waits has a deadline, and may hold up the other events of its run only briefly. */
  #askForTick(): void {
    if (!this.#call) return;
    this.host.wakeBy(this.#call.deadline);
    if (this.#next < this.events.length || this.#finished.length > 0)
      this.host.wakeBy(this.startedAt + RUN_MS_MAX);
  }

  #returned(call: Work, outcomes: Outcome[], isDiscarded: boolean): void {
    if (call !== this.#call) return;
    if (isDiscarded && !this.#hasTimedOut) this.#begin(call.handler, call.events, false);
    else this.#end(call, outcomes);
  }

  #end({ events, startedAt, handover }: Work, outcomes: Outcome[]): void {
    this.#call = undefined;
    const durationUs = Math.ceil(((monotonicMs() - startedAt) * 1e3) / events.length);
    events.forEach((event, index) => {
      const outcome = this.#record(event, outcomes[index]!, durationUs);
      if (outcome.outcome === "ack") this.#row?.apply(this.host.plan.state, outcome, handover);
      this.host.journal?.end(this.host.service, this.#worker, event, outcome);
      this.host.onOutcome?.(this.host.plan.name, outcome);
    });
  }

  /** Returns the outcome that counts. A duration tells the node that the handler of a released event had begun. */
  #record(event: LeasedEvent, outcome: Outcome, durationUs?: number): Outcome {
    if (this.#followsFailure(event)) outcome = RELEASE;
    if (outcome.outcome !== "ack" && outcome.outcome !== "skip") this.#failedKey = event.key;
    this.#finished.push({ event, outcome, durationUs });
    return outcome;
  }

  #followsFailure({ key }: LeasedEvent): boolean {
    return Boolean(key) && key === this.#failedKey;
  }

  /** Another version of the service may have set a timer. The retry goes to another process. */
  #withoutHandler(event: LeasedEvent): Outcome {
    const name =
      event.type === TIMER_TYPE
        ? `the timer "${(event.data as TimerData | null)?.name}"`
        : event.type;
    const error = `this process has no handler for ${name}`;
    logOf(this.host, event).warn(error);
    return { outcome: "retry", error };
  }
}
