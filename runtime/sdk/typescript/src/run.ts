// A run: the events that one worker handles in order, with the state and the entries that pass between them.

import { Call, type CallHost, RELEASE, type Work } from "./call.js";
import { logOf } from "./delivery.js";
import type { Journal } from "./journal.js";
import type { Handler } from "./plan.js";
import { InboxCall } from "./postgres/inbox.js";
import {
  type LeasedEvent,
  type OpenedSteps,
  type Outcome,
  type Place,
  type RunningEvent,
  type StoredStep,
  TIMER_TYPE,
  type TimerData,
  isAt,
} from "./protocol.js";
import type { Registry } from "./registry.js";
import { Row } from "./row.js";
import type { StepLog } from "./steps.js";
import { monotonicMs } from "./time.js";

/** After this time, a run gives its unstarted events back, so that a slow event holds up no other. */
export const RUN_MS_MAX = 20;

/** The outcome of an event whose handler was told to end. It is reported when that handler has ended. */
export const INTERRUPTED: Outcome = { outcome: "release" };

export interface RunHost extends CallHost {
  readonly registry: Registry;
  readonly journal: Journal | undefined;
  readonly isRepeating: boolean;
}

export interface Finished {
  event: LeasedEvent;
  outcome: Outcome;
  durationUs?: number;
}

/** The lease, as its runs see it. After a hand-over, the reservations take its place. */
export interface RunOwner {
  /** Announces a handler that may block the event loop until this deadline. */
  holdUntil(deadline: number): void;
  /** Asks for a `tick` at this time, or earlier. */
  wakeBy(time: number): void;
  report(finished: Finished[]): void;
  /** Expects no outcome for this many events, which the node has taken back. */
  forget(nEvents: number): void;
  /** Resolves when the node has the reported outcomes of these events. */
  whenReported(events: readonly LeasedEvent[]): Promise<void>;
  /** Sends a request about the steps of an event once. `route` follows the path of the lease. */
  sendStep<T>(event: LeasedEvent, route: string, body: string): Promise<T>;
}

let nRuns = 0;

export class Run implements StepLog {
  readonly #worker = nRuns++;
  #startedAt = Infinity;
  /** The index of the first unstarted event. */
  #next = 0;
  #call: Work | undefined;
  #finished: Finished[] = [];
  // The events of a key are adjacent, so only the latest key matters.
  #row: Row | undefined;
  #failedKey: string | undefined;

  constructor(
    private readonly host: RunHost,
    private owner: RunOwner,
    private readonly events: readonly LeasedEvent[],
  ) {}

  /** The deadline of the running handler. */
  get deadline(): number {
    return this.#call?.deadline ?? 0;
  }

  /** The events of the running handler. */
  get runningEvents(): readonly LeasedEvent[] {
    return this.#call?.events ?? [];
  }

  /** Describes one of the {@link runningEvents} for a heartbeat. */
  describe({ topic, offset }: Place, now: number): RunningEvent {
    const { startedAt, activity } = this.#call!;
    return { topic, offset, for_ms: Math.max(Math.floor(now - startedAt), 0), ...activity };
  }

  start(): void {
    this.#startedAt = monotonicMs();
    this.#advance();
  }

  /** Enforces the time limits of the run and of its handler. */
  tick(now: number): void {
    const call = this.#call;
    if (!call) return;
    if (now >= call.deadline) this.#end(call, call.timeOut());
    if (!this.#call || now - this.#startedAt >= RUN_MS_MAX) this.releaseRest();
    this.#askForTick();
  }

  /** Reports the finished events and gives the unstarted ones back. A running handler goes on. */
  releaseRest(): void {
    while (this.#next < this.events.length) {
      this.#finished.push({ event: this.events[this.#next++]!, outcome: RELEASE });
    }
    this.#reportFinished();
  }

  /** Lets the running handler report to another owner. The run must have no other events left. */
  moveTo(owner: RunOwner): void {
    this.owner = owner;
  }

  /** Ends the work on an event that was cancelled, if this run has it, and on the later events of its key. */
  cancelEvent(place: Place): void {
    const index = this.events.findIndex((event) => isAt(event, place));
    const cancelled = this.events[index];
    if (!cancelled) return;
    const isAffected = (event: LeasedEvent) =>
      event === cancelled ||
      (event.key && event.key === cancelled.key && this.events.indexOf(event) > index);
    if (this.runningEvents.some(isAffected)) {
      logOf(this.host, cancelled).info("the event was cancelled, so its handler is told to end");
      this.#interrupt("the event was cancelled");
    }
    this.releaseRest();
  }

  /** Ends the handler of an event that another instance may get. */
  giveUp(event: LeasedEvent, reason: string): void {
    logOf(this.host, event).warn("the handler has lost its event, which will come again", {
      reason,
    });
    this.#interrupt(reason);
    this.releaseRest();
  }

  holdUntil(deadline: number): void {
    this.owner.holdUntil(deadline);
  }

  /** A handler with steps may take long, so it is the last of its run. */
  async openSteps(event: LeasedEvent, fromStep: number): Promise<OpenedSteps> {
    if (fromStep > 0) {
      const body = `{${placeFields(event)},"from_step":${fromStep}}`;
      return this.owner.sendStep(event, "/steps/open", body);
    }
    const { owner } = this;
    const later = this.events.slice(this.#next);
    this.#next = this.events.length;
    this.#reportFinished();
    try {
      if (event !== this.events[0])
        await owner.whenReported(this.events.slice(0, this.events.indexOf(event)));
      const body = `{${placeFields(event)}}`;
      const opened = await this.owner.sendStep<OpenedSteps>(event, "/steps/open", body);
      if (later.length > 0) owner.forget(later.length);
      return opened;
    } catch (error) {
      // The node may not have taken them back.
      if (later.length > 0) owner.report(later.map((event) => ({ event, outcome: RELEASE })));
      throw error;
    }
  }

  recordStep(event: LeasedEvent, step: string): Promise<{ step?: StoredStep }> {
    return this.owner.sendStep(event, "/steps", `{${placeFields(event)},"step":${step}}`);
  }

  /** Ends the run without any further report. */
  cancel(reason: string): void {
    this.#interrupt(reason);
    this.#next = this.events.length;
    this.#finished = [];
  }

  #interrupt(reason: string): void {
    const call = this.#call;
    if (!call) return;
    this.#end(
      call,
      call.events.map(() => INTERRUPTED),
    );
    call.cancel(new DOMException(reason, "AbortError"));
  }

  #reportFinished(): void {
    const finished = this.#finished;
    if (finished.length === 0) return;
    this.#finished = [];
    this.owner.report(finished);
  }

  /** Handles events until a handler has to wait or the run ends. */
  #advance(): void {
    while (!this.#call) {
      const event = this.events[this.#next];
      const isOverdue = this.#next > 0 && monotonicMs() - this.#startedAt >= RUN_MS_MAX;
      if (!event || isOverdue) return this.releaseRest();
      const handler = this.host.plan.handlerOf(event);
      if (!handler || this.#followsFailure(event)) {
        this.#next += 1;
        this.#record(event, handler ? RELEASE : this.#withoutHandler(event), 0);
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
    this.owner.holdUntil(call.deadline);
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
    this.owner.wakeBy(this.#call.deadline);
    if (this.#next < this.events.length || this.#finished.length > 0)
      this.owner.wakeBy(this.#startedAt + RUN_MS_MAX);
  }

  #returned(call: Work, outcomes: Outcome[], isDiscarded: boolean): void {
    if (call !== this.#call) return;
    if (isDiscarded) this.#begin(call.handler, call.events, false);
    else this.#end(call, outcomes);
  }

  #end({ events, startedAt, handover }: Work, outcomes: Outcome[]): void {
    this.#call = undefined;
    const durationUs = Math.ceil(((monotonicMs() - startedAt) * 1e3) / events.length);
    events.forEach((event, index) => {
      const outcome = this.#record(event, outcomes[index]!, durationUs);
      if (outcome.outcome === "ack") this.#row?.apply(this.host.plan.state, outcome, handover);
      this.host.journal?.end(this.host.service, this.#worker, event, outcome);
    });
  }

  /** Returns the outcome that counts. */
  #record(event: LeasedEvent, outcome: Outcome, durationUs: number): Outcome {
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

function placeFields({ topic, offset }: Place): string {
  return `"topic":${JSON.stringify(topic)},"offset":${offset}`;
}
