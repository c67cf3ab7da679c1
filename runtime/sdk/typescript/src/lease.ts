// One lease: it starts its runs, reports their outcomes, and sends heartbeats.

import { clearTimeout, setImmediate, setTimeout, utf8Length } from "#platform";
import { RELEASE } from "./call.js";
import { logOf } from "./delivery.js";
import { RequestError, describe } from "./errors.js";
import { stringify } from "./json.js";
import { PATIENCE_MS } from "./link.js";
import { type LeaseResponse, type LeasedEvent, type ReportResponse, route } from "./protocol.js";
import { type Finished, RUN_MS_MAX, Run, type RunHost, type RunOwner } from "./run.js";
import { endsWithin, monotonicMs, sleep } from "./time.js";
import type { Cursor, Transport } from "./transport.js";
import type { Slot, Watchdog } from "./watchdog.js";

const HEARTBEAT_MS = 1_000;
/** A reaction that is unavailable comes again at once, so its outcome waits this long. */
const REACTION_PAUSE_MS = 500;
const REPORT_BYTES_MAX = 1_000_000;
/** A handler that has not ended this long after its timeout gives up its worker. */
const OVERDUE_AFTER_MS = 100;
const OVERDUE = { outcome: "overdue" } as const;

export interface LeaseHost extends RunHost {
  readonly transport: Transport;
  readonly watchdog: Watchdog;
  readonly isDraining: boolean;
  /** Asks for a `tick` of all leases at this time, or earlier. */
  wakeBy(time: number): void;
  remove(lease: Lease): void;
}

export class Lease implements RunOwner {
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
  #isReporting = false;
  #isReportingSingly = false;
  #hasEnded = false;

  /** The lease has begun at some time after `requestedAt`, so its length is counted from then. */
  constructor(
    private readonly host: LeaseHost,
    response: LeaseResponse,
    requestedAt: number,
  ) {
    this.#path = route`/v1/leases/${response.lease!}`;
    this.#lengthMs = response.expires_in_ms!;
    this.#nUnfinished = response.events.length;
    this.#slot = host.watchdog.watch(this.#path, requestedAt);
    this.#cursor = host.transport.forkCursor();
    for (const events of splitIntoRuns(response.events))
      this.#runs.push(new Run(host, this, events));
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
      return this.cancel(`no node has confirmed the lease for ${this.#lengthMs} ms`);
    this.wakeBy(expiresAt);
    for (const run of this.#runs) run.tick(now);
    if (now - this.#reportedAt >= HEARTBEAT_MS) void this.#flush();
  }

  /** Gives all unstarted events back. */
  drain(): void {
    for (const run of this.#runs) run.releaseRest();
  }

  cancel(reason: string): void {
    if (this.#hasEnded) return;
    this.#end();
    this.host.logger.warn(
      { service: this.host.group, reason },
      "a lease has ended early, so its open events will come again",
    );
    for (const run of this.#runs) run.cancel(new DOMException(reason, "AbortError"));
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

  /** A timeout is reported only when its handler has ended, so that no retry runs beside it. */
  #withhold(finished: Finished): boolean {
    const { event, outcome } = finished;
    const ending = outcome.outcome === "timeout" && this.host.stragglers.endingOf(event);
    if (!ending) return false;
    const timer = setTimeout(() => this.#enqueue({ event, outcome: OVERDUE }), OVERDUE_AFTER_MS);
    void ending.then(() => {
      clearTimeout(timer);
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
    else if (isFirst) setImmediate(() => this.#queue.length > 0 && this.#flush());
  }

  #end(): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.#slot.free();
    this.host.remove(this);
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
      const outcomes = this.#encodeReport();
      const body = `{"outcomes":[${outcomes.join(",")}]}`;
      this.#reportedAt = monotonicMs();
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

  /** The JSON of as many outcomes from the front of the queue as fit into one report. */
  #encodeReport(): string[] {
    const outcomes: string[] = [];
    const overdue: LeasedEvent[] = [];
    let nBytes = 0;
    for (const { event, outcome, durationUs } of this.#queue) {
      // A report has at most one outcome of each event.
      if (overdue.includes(event)) break;
      if (outcome === OVERDUE) overdue.push(event);
      const { topic, offset, key = "" } = event;
      const isVoid = outcome !== OVERDUE && this.#refusedKeys?.has(key);
      const json = stringify({
        topic,
        offset,
        duration_us: durationUs,
        ...(isVoid ? RELEASE : outcome),
      });
      if (this.#queue.length > 1) nBytes += utf8Length(json);
      if (outcomes.length > 0 && (nBytes > REPORT_BYTES_MAX || this.#isReportingSingly)) break;
      outcomes.push(json);
    }
    return outcomes;
  }

  #accepted(nOutcomes: number, { warnings, refused = [] }: ReportResponse): void {
    if (this.#hasEnded) return;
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
  }

  /** Finds the outcome for which the node has rejected a whole report, and makes it a failed attempt. */
  #rejected(nOutcomes: number, error: RequestError): void {
    const [first] = this.#queue;
    if (error.status === 410 || error.status === 401 || nOutcomes === 0 || !first) {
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
