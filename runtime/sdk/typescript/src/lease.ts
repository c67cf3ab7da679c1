// One lease: it starts its runs, reports their outcomes, and sends heartbeats.

import { clearTimeout, setImmediate, setTimeout, utf8Length } from "#platform";
import { RELEASE } from "./call.js";
import { logOf } from "./delivery.js";
import { RequestError, describe } from "./errors.js";
import { stringify } from "./json.js";
import { PATIENCE_MS } from "./link.js";
import {
  type LeaseResponse,
  type LeasedEvent,
  type Notice,
  type Place,
  type ReportResponse,
  type RunningEvent,
  encodeOutcome,
  isAt,
  route,
} from "./protocol.js";
import { type Reservations, withoutLease } from "./reservations.js";
import { type Finished, INTERRUPTED, RUN_MS_MAX, Run, type RunHost, type RunOwner } from "./run.js";
import { endsWithin, monotonicMs, nextTurn, sleep } from "./time.js";
import type { Cursor, Transport } from "./transport.js";
import type { Slot, Watchdog } from "./watchdog.js";

const HEARTBEAT_MS = 1_000;
/** From this age on, the reports of a lease say which handlers run. A shorter job pays nothing for that. */
const FIRST_HEARTBEAT_MS = 500;
/** How long handlers go on without a lease after a hand-over. The cluster reserves their events a little longer. */
const HOLD_MS = 55_000;
/** A request about steps waits for a commit, and its repeat would only add to the load. */
const STEP_PATIENCE_MS = 2 * PATIENCE_MS;
const STEP_FENCED = "T0350";
const LEASE_HANDED_OVER = "T0319";
/** A reaction that is unavailable comes again at once, so its outcome waits this long. */
const REACTION_PAUSE_MS = 500;
const REPORT_BYTES_MAX = 1_000_000;
/** A handler that has not ended this long after its timeout gives up its worker. */
const OVERDUE_AFTER_MS = 100;
const OVERDUE = { outcome: "overdue" } as const;

export interface LeaseHost extends RunHost {
  readonly transport: Transport;
  readonly watchdog: Watchdog;
  readonly reservations: Reservations;
  readonly isDraining: boolean;
  /** Asks for a `tick` of all leases at this time, or earlier. */
  wakeBy(time: number): void;
  remove(lease: Lease): void;
}

export class Lease implements RunOwner {
  readonly id: string;
  readonly #path: string;
  readonly #lengthMs: number;
  readonly #runs: Run[] = [];
  readonly #slot: Slot;
  /** If the node with this lease is down, its reports fail at healthy nodes too. */
  readonly #cursor: Cursor;
  /** The outcomes that the node has not confirmed yet. */
  readonly #queue: Finished[] = [];
  #refusedKeys: Set<string> | undefined;
  #nUnfinished: number;
  #reportedAt = monotonicMs();
  readonly #describesFrom = this.#reportedAt + FIRST_HEARTBEAT_MS;
  #heartbeatAt = this.#describesFrom;
  /** The outcomes that wait for the end of their cancelled handlers. */
  #withheld: Set<Finished> | undefined;
  /** Resolves when the node has confirmed a report, or the lease has ended. */
  #confirmation: PromiseWithResolvers<void> | undefined;
  /** Says whether the node of this lease will stop. */
  #origin: LeaseResponse["origin"];
  #isReporting = false;
  #isReportingSingly = false;
  #hasEnded = false;

  /** The lease has begun at some time after `requestedAt`, so its length is counted from then. */
  constructor(
    private readonly host: LeaseHost,
    response: LeaseResponse,
    requestedAt: number,
  ) {
    this.id = response.lease!;
    this.#origin = response.origin;
    this.#path = route`/v1/leases/${response.lease!}`;
    this.#lengthMs = response.expires_in_ms!;
    this.#nUnfinished = response.events.length;
    this.#slot = host.watchdog.watch(this.#path, requestedAt);
    this.#cursor = host.transport.forkCursor();
  }

  /** Whether its node has said that it will stop, and so has promised a hand-over. */
  get isPromised(): boolean {
    return this.#origin?.isDraining || this.#slot.isPromised;
  }

  /** Makes runs of its events, except for those that continue a call of an earlier lease. */
  take(events: LeasedEvent[]): void {
    const { reservations } = this.host;
    if (!reservations.isEmpty) events = events.filter((event) => !reservations.resume(event, this));
    for (const run of splitIntoRuns(events)) this.#runs.push(new Run(this.host, this, run));
  }

  /** Whether an event of a newer lease shows that this lease was handed over, although no message has said so. */
  isReplacedBy(event: LeasedEvent): boolean {
    if (this.#running().some((running) => isAt(running.event, event))) return true;
    return event.is_resumed === true && this.#unconfirmed().some((one) => isAt(one.event, event));
  }

  /** Ends the handlers of the events that a newer lease has brought again. */
  giveUp(events: readonly LeasedEvent[]): void {
    for (const { event, run } of this.#running())
      if (events.some((again) => isAt(again, event)))
        run.giveUp(event, "the event was delivered again");
  }

  /** Starts the runs from this index on. Between handlers that block, the event loop gets a turn. */
  start(first = 0): void {
    const startedAt = monotonicMs();
    // The process was suspended or the answer was late, so another process may soon have these events.
    if (startedAt - this.#slot.confirmedAt > this.#lengthMs - 2 * HEARTBEAT_MS) return this.drain();
    for (let index = first; index < this.#runs.length; index++) {
      if (monotonicMs() - startedAt >= RUN_MS_MAX)
        return void setImmediate(() => this.start(index));
      this.#runs[index]!.start();
    }
  }

  /** Does what is due, and asks for the next tick. */
  tick(now: number): void {
    const expiresAt = this.#slot.confirmedAt + this.#lengthMs;
    if (now >= expiresAt)
      return this.#lose(`no node has confirmed the lease for ${this.#lengthMs} ms`);
    this.wakeBy(expiresAt);
    for (const run of this.#runs) run.tick(now);
    if (now >= this.#heartbeatAt) void this.#flush();
  }

  /** Gives all unstarted events back. */
  drain(): void {
    for (const run of this.#runs) run.releaseRest();
  }

  cancel(reason: string): void {
    if (this.#hasEnded) return;
    this.#end();
    this.host.logger.warn(
      { service: this.host.service, reason },
      "a lease has ended early, so its open events will come again",
    );
    for (const run of this.#runs) run.cancel(reason);
    this.host.reservations.cancel(this, reason);
  }

  /** Ends the lease, but keeps its running handlers and its outcomes for the leases that resume their events. */
  handOver(expiresAt = this.#slot.confirmedAt + HOLD_MS): void {
    if (this.#hasEnded) return;
    const { reservations, logger, service } = this.host;
    this.#hasEnded = true;
    this.drain();
    reservations.suspend(this, expiresAt);
    for (const run of this.#runs) {
      run.moveTo(reservations);
      for (const event of run.runningEvents) reservations.add(event, { run }, expiresAt);
    }
    for (const finished of this.#unconfirmed()) {
      const { event, outcome } = finished;
      if (outcome.outcome !== "release" && outcome !== OVERDUE && !this.#isVoid(event))
        reservations.add(event, { finished }, expiresAt);
    }
    logger.info({ service }, "a node has handed a lease over; its handlers go on");
    this.#free();
  }

  notice(notice: Notice): void {
    if (notice.notice === "cancel") this.#cancelEvent(notice);
    else this.handOver(monotonicMs() + Math.min(notice.hold_ms ?? HOLD_MS, HOLD_MS));
  }

  holdUntil(deadline: number): void {
    this.#slot.holdUntil(deadline);
    this.wakeBy(deadline);
  }

  wakeBy(time: number): void {
    this.host.wakeBy(time);
  }

  report(finished: Finished[]): void {
    const wasEmpty = this.#queue.length === 0;
    for (const one of finished) {
      if (this.#withhold(one)) continue;
      this.#nUnfinished -= 1;
      this.#queue.push(one);
    }
    this.#flushSoon(wasEmpty);
  }

  forget(nEvents: number): void {
    this.#nUnfinished -= nEvents;
    if (this.#nUnfinished === 0) void this.#flush();
  }

  async whenReported(events: readonly LeasedEvent[]): Promise<void> {
    while (!this.#hasEnded && this.#queue.some(({ event }) => events.includes(event)))
      await (this.#confirmation ??= Promise.withResolvers()).promise;
  }

  async sendStep<T>(event: LeasedEvent, route: string, body: string): Promise<T> {
    if (this.#hasEnded) throw withoutLease();
    if (this.#isVoid(event)) {
      const detail = "the result of an earlier event of the key was not stored";
      throw new RequestError({ detail, status: 409, code: STEP_FENCED, retry: "never" });
    }
    try {
      const request = { method: "POST", path: this.#path + route, body } as const;
      return await this.host.transport.sendOnce<T>(request, STEP_PATIENCE_MS, this.#cursor);
    } catch (error) {
      throw error instanceof RequestError && this.#endsWith(error) ? withoutLease() : error;
    }
  }

  /** The events whose handlers run, also those that this lease has resumed. */
  #running(): { event: LeasedEvent; run: Run }[] {
    const own = this.#runs.flatMap((run) => run.runningEvents.map((event) => ({ event, run })));
    for (const { event, work } of this.host.reservations.of(this))
      if (work.run) own.push({ event, run: work.run });
    return own;
  }

  #unconfirmed(): Finished[] {
    return [...this.#queue, ...(this.#withheld ?? [])];
  }

  #isVoid({ key = "" }: LeasedEvent): boolean {
    return this.#refusedKeys?.has(key) ?? false;
  }

  #cancelEvent(place: Place): void {
    const running = this.#running().find(({ event }) => isAt(event, place));
    for (const run of running ? [running.run] : this.#runs) run.cancelEvent(place);
    // If its handler has finished, the later events of its key have built on a state that is not stored.
    const index = this.#queue.findIndex(({ event }) => isAt(event, place));
    const key = this.#queue[index]?.event.key;
    for (const later of key ? this.#queue.slice(index + 1) : [])
      if (later.event.key === key && later.outcome !== OVERDUE) later.outcome = RELEASE;
  }

  /** The outcome of a cancelled handler is reported only when that has ended, so that no other runs beside it. */
  #withhold(finished: Finished): boolean {
    const { event, outcome } = finished;
    const mayRun =
      outcome === INTERRUPTED || outcome.outcome === "timeout" || outcome.outcome === "unavailable";
    const ending = mayRun && this.host.stragglers.endingOf(event);
    if (!ending) return false;
    (this.#withheld ??= new Set()).add(finished);
    const timer = setTimeout(() => this.#enqueue({ event, outcome: OVERDUE }), OVERDUE_AFTER_MS);
    void ending.then(() => {
      clearTimeout(timer);
      this.#withheld?.delete(finished);
      this.#nUnfinished -= 1;
      this.#enqueue(finished);
    });
    return true;
  }

  #enqueue(finished: Finished): void {
    this.#flushSoon(this.#queue.push(finished) === 1);
  }

  #flushSoon(isFirst: boolean): void {
    if (this.#nUnfinished === 0) void this.#flush();
    // Other runs may end in this turn of the event loop, and then share the report.
    else if (isFirst) void nextTurn().then(() => this.#queue.length > 0 && void this.#flush());
  }

  #end(): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.#free();
  }

  #free(): void {
    this.#slot.free();
    this.#confirmation?.resolve();
    this.host.remove(this);
  }

  /** A node that has promised a hand-over may have stopped before it could say more. */
  #lose(reason: string): void {
    if (this.isPromised) this.handOver();
    else this.cancel(reason);
  }

  /** Ends the lease if an error says that the node no longer has it. */
  #endsWith({ status, code, message }: RequestError): boolean {
    if (code === LEASE_HANDED_OVER) this.handOver();
    else if (status === 410) this.#lose(message);
    else if (status === 401) this.cancel(message);
    return this.#hasEnded;
  }

  /** Sends reports, one at a time, until the queue is empty. */
  async #flush(): Promise<void> {
    if (this.#isReporting || this.#hasEnded) return;
    this.#isReporting = true;
    const { transport, registry } = this.host;
    let nFailures = 0;
    do {
      // The previous schema of an emitted type might refuse the event.
      if (registry.pending.size > 0) await endsWithin(HEARTBEAT_MS, Promise.all(registry.pending));
      if (this.#queue.some(isUnavailableReaction)) await sleep(REACTION_PAUSE_MS);
      if (this.#hasEnded) break;
      const outcomes = this.#encodeReport();
      this.#reportedAt = monotonicMs();
      const body = `{"outcomes":[${outcomes.join(",")}]${this.#encodeRunning(this.#reportedAt)}}`;
      // Nothing waits for the answer to the last report, so it can come with the next lease.
      const isLast = this.#nUnfinished === 0 && outcomes.length === this.#queue.length;
      const isLazy = isLast && !this.host.isDraining;
      try {
        const request = { method: "POST", path: this.#path, body, isLazy } as const;
        this.#accepted(
          outcomes.length,
          await transport.sendOnce(request, PATIENCE_MS, this.#cursor),
        );
        nFailures = 0;
      } catch (error) {
        if (error instanceof RequestError && !error.isTransient)
          this.#rejected(outcomes.length, error);
        else await sleep(transport.pauseMs(error, ++nFailures));
      }
    } while (!this.#hasEnded && (this.#queue.length > 0 || nFailures > 0));
    this.#isReporting = false;
    if (this.#nUnfinished === 0) this.#end();
  }

  /** The field `running` of a report, which makes it a heartbeat. */
  #encodeRunning(now: number): string {
    if (now < this.#describesFrom) return "";
    this.#heartbeatAt = now + HEARTBEAT_MS;
    const running: RunningEvent[] = this.#running().map(({ event, run }) =>
      run.describe(event, now),
    );
    return `,"running":${JSON.stringify(running)}`;
  }

  /** The JSON of as many outcomes from the front of the queue as fit into one report. */
  #encodeReport(): string[] {
    const outcomes: string[] = [];
    const overdue: LeasedEvent[] = [];
    let nBytes = 0;
    for (const { event, outcome, durationUs } of this.#queue) {
      // A report has at most one outcome of each event.
      if (overdue.includes(event)) break;
      if (outcome === OVERDUE) overdue.push(event);
      const { topic, offset } = event;
      const isVoid = outcome !== OVERDUE && this.#isVoid(event);
      const json = stringify({
        topic,
        offset,
        duration_us: durationUs,
        ...(isVoid ? RELEASE : encodeOutcome(outcome)),
      });
      if (this.#queue.length > 1) nBytes += utf8Length(json);
      if (outcomes.length > 0 && (nBytes > REPORT_BYTES_MAX || this.#isReportingSingly)) break;
      outcomes.push(json);
    }
    return outcomes;
  }

  #accepted(nOutcomes: number, response: ReportResponse): void {
    const { warnings, refused = [], cancelled, is_draining } = response;
    if (this.#hasEnded) return;
    if (is_draining) this.#origin = { isDraining: true };
    // The queue still shows which outcomes follow a cancelled event.
    if (cancelled) for (const place of cancelled) this.#cancelEvent(place);
    this.#slot.confirm(this.#reportedAt);
    this.host.transport.warn(warnings);
    for (const { event, outcome } of this.#queue.splice(0, nOutcomes)) {
      const refusal = refused.find(
        ({ topic, offset }) => topic === event.topic && offset === event.offset,
      );
      if (refusal) this.#logRefusal(event, refusal.detail);
      // The later events of the key have built on a state that was not stored.
      if (event.key && (refusal || outcome.outcome === "retry" || outcome.outcome === "unstorable"))
        (this.#refusedKeys ??= new Set()).add(event.key);
    }
    this.#confirmation?.resolve();
    this.#confirmation = undefined;
  }

  /** Finds the outcome for which the node has rejected a whole report, and makes it a failed attempt. */
  #rejected(nOutcomes: number, error: RequestError): void {
    const [first] = this.#queue;
    if (this.#endsWith(error)) return;
    if (nOutcomes === 0 || !first) {
      this.cancel(error.message);
    } else if (nOutcomes > 1) {
      this.#isReportingSingly = true;
    } else if (first.outcome.outcome === "ack" || first.outcome.delay_ms !== undefined) {
      this.#logRefusal(first.event, error.message);
      // The limit of a proxy, whose answer has no code, may be raised before the next attempt.
      const outcome = error.status === 413 && error.code ? "unstorable" : "retry";
      first.outcome = { outcome, error: describe(error) };
    } else {
      this.cancel(error.message);
    }
  }

  #logRefusal(event: LeasedEvent, error: string): void {
    logOf(this.host, event).warn("the node has refused the result of the handler", { error });
  }
}

function splitIntoRuns(events: LeasedEvent[]): Iterable<LeasedEvent[]> {
  return events.length === 1 ? [events] : Map.groupBy(events, (event) => event.run).values();
}

function isUnavailableReaction({ event, outcome }: Finished): boolean {
  return event.given_up !== undefined && outcome.outcome === "unavailable";
}
