// Sends one service's outcomes and heartbeats, and repeats each outcome until a node confirms or fences it.

import { setImmediate, setTimeout } from "#platform";
import { RELEASE } from "./call.js";
import { type Host, logOf } from "./delivery.js";
import { RequestError, describe } from "./errors.js";
import { stringify } from "./json.js";
import {
  type LeasedEvent,
  type Outcome,
  type ReportResponse,
  type RunningEvent,
  encodeOutcome,
} from "./protocol.js";
import type { Registry } from "./registry.js";
import type { Subscription } from "./subscription.js";
import { endsWithin } from "./time.js";

/** An unavailable reaction is redelivered at once, so its outcome waits this long. */
const REACTION_PAUSE_MS = 500;
const SCHEMA_WAIT_MS = 1_000;
/** At most 1.5 MB in UTF-8. */
const REPORT_CHARS_MAX = 490_000;
/** Over plain HTTP, each open report takes a connection. */
const REPORTS_MAX = 32;

/** Frees a handler's worker, but leaves its event open. */
export const OVERDUE: Outcome = { outcome: "overdue" };

export interface Finished {
  readonly event: LeasedEvent;
  outcome: Outcome;
  readonly durationUs?: number | undefined;
}

interface ReporterHost extends Host {
  readonly registry: Registry;
  readonly subscription: Subscription;
  readonly isDraining: boolean;
}

/** One run's unconfirmed outcomes. They build on each other, so only one report at a time carries them. */
export class OutcomeQueue {
  readonly items: Finished[] = [];
  /** How many items are in an open report. */
  nSent = 0;
  /** Set once the run has ended, so that nothing waits for a confirmation. */
  isComplete = false;
  /** Set if it was part of a rejected report. Its outcomes then travel one by one. */
  isSuspect = false;
  /** Keys whose later events have built on a state that was not stored. */
  voidKeys: Set<string> | undefined;

  constructor(readonly onConfirmed: () => void) {}

  isVoid({ key = "" }: LeasedEvent): boolean {
    return this.voidKeys?.has(key) ?? false;
  }
}

export class Reporter {
  /** The queues with outcomes and without an open report. */
  readonly #ready = new Set<OutcomeQueue>();
  #nOpen = 0;
  #nFailures = 0;
  #isFlushDue = false;
  #isBeating = false;
  #isClosed = false;

  constructor(
    private readonly host: ReporterHost,
    private readonly onResponse: (response: Partial<ReportResponse>) => void,
  ) {}

  /** All outcomes from this turn of the event loop share a report. */
  add(queue: OutcomeQueue, finished: Finished): void {
    queue.items.push(finished);
    if (finished.event.given_up && finished.outcome.outcome === "unavailable")
      setTimeout(() => this.#schedule(queue), REACTION_PAUSE_MS);
    else this.#schedule(queue);
  }

  async sendHeartbeat(running: RunningEvent[]): Promise<void> {
    if (this.#isBeating) return;
    this.#isBeating = true;
    const body = running.length > 0 ? JSON.stringify({ running }) : "{}";
    try {
      this.onResponse(await this.host.subscription.report(body, false));
    } catch (error) {
      // An invalid heartbeat says nothing about its tokens.
      if (isRejectedByNode(error) && !isBadReport(error))
        this.onResponse({ fenced: running.map(({ token }) => token) });
    }
    this.#isBeating = false;
  }

  /** Drops all unsent outcomes, now and later. */
  close(): void {
    this.#isClosed = true;
  }

  #schedule(queue: OutcomeQueue, pauseMs = 0): void {
    if (queue.nSent === 0 && queue.items.length > 0) this.#ready.add(queue);
    if (this.#isFlushDue || this.#ready.size === 0) return;
    this.#isFlushDue = true;
    if (pauseMs > 0) setTimeout(this.#flushAfterSchemas, pauseMs);
    else setImmediate(this.#flushAfterSchemas);
  }

  /** An emitted type's previous schema might reject the event. */
  readonly #flushAfterSchemas = (): void => {
    const { pending } = this.host.registry;
    if (pending.size === 0) this.#flush();
    else void endsWithin(SCHEMA_WAIT_MS, Promise.all(pending)).then(() => this.#flush());
  };

  #flush(): void {
    this.#isFlushDue = false;
    while (this.#ready.size > 0 && this.#nOpen < REPORTS_MAX && !this.#isClosed) this.#sendReport();
  }

  #sendReport(): void {
    const queues: OutcomeQueue[] = [];
    let outcomes = "";
    let isLazy = !this.host.isDraining && this.#nOpen < REPORTS_MAX / 2;
    for (const queue of this.#ready) {
      if (queue.isSuspect && queues.length > 0) break;
      outcomes = appendOutcomes(outcomes, queue);
      if (queue.nSent === 0) break;
      this.#ready.delete(queue);
      queues.push(queue);
      isLazy &&= queue.isComplete && queue.nSent === queue.items.length;
      if (queue.isSuspect) break;
    }
    this.#nOpen += 1;
    const reported =
      this.#rejectRenamedFields(queues) ??
      this.host.subscription.report(`{"outcomes":[${outcomes}]}`, isLazy);
    reported.then(
      (response) => this.#confirm(queues, response),
      (error) => this.#fail(queues, error),
    );
  }

  /** Rejects a report, as a node would, if it emits or asks a type whose schema renames a field. */
  #rejectRenamedFields(queues: OutcomeQueue[]): Promise<never> | undefined {
    const { registry } = this.host;
    if (!registry.hasRejections) return undefined;
    try {
      for (const queue of queues) {
        for (const { event, outcome } of queue.items.slice(0, queue.nSent)) {
          if (queue.isVoid(event)) continue;
          const { emit = [], asks = [], turn } = outcome;
          const losers = turn?.records?.flatMap((record) => record.losers ?? []) ?? [];
          const asked = [...asks, turn?.wait, ...(turn?.other_waits ?? []), ...losers].flatMap(
            (ask) => ask?.requests ?? [],
          );
          registry.check([...emit, ...asked]);
        }
      }
      return undefined;
    } catch (error) {
      return Promise.reject(error as RequestError);
    }
  }

  #confirm(queues: OutcomeQueue[], response: Partial<ReportResponse>): void {
    this.#nFailures = 0;
    // The queues must still show which outcomes follow a cancelled event.
    this.onResponse(response);
    for (const queue of queues) {
      for (const { event, outcome } of queue.items.splice(0, queue.nSent)) {
        const refusal = response.refused?.find(({ token }) => token === event.token);
        if (refusal) this.#logRefusal(event, refusal.detail);
        if (
          event.key &&
          (refusal || outcome.outcome === "retry" || outcome.outcome === "unstorable")
        )
          (queue.voidKeys ??= new Set()).add(event.key);
      }
      queue.onConfirmed();
    }
    this.#endReport(queues, 0);
  }

  /** Repeats a report, and narrows a rejection down to one outcome, which becomes a failed attempt. */
  #fail(queues: OutcomeQueue[], error: unknown): void {
    if (!isRejectedByNode(error) && !isBadReport(error))
      return this.#endReport(queues, this.host.subscription.pauseMs(error, ++this.#nFailures));
    const sent = queues.flatMap(({ items, nSent }) => items.slice(0, nSent));
    const fenced = sent.map(({ event }) => event.token);
    if (error.status === 410) return this.#confirm(queues, { fenced });
    if (error.status === 401) return this.#drop(queues, fenced);
    if (sent.length > 1) {
      for (const queue of queues) queue.isSuspect = true;
      return this.#endReport(queues, 0);
    }
    const rejected = sent[0]!;
    this.#logRefusal(rejected.event, error.message);
    if (rejected.outcome.outcome !== "ack" && rejected.outcome.delay_ms === undefined)
      return this.#drop(queues, fenced);
    // A proxy's limit may be raised before the next attempt.
    const outcome = error.status === 413 && error.code ? "unstorable" : "retry";
    const step = rejected.outcome.turn?.last_step;
    rejected.outcome = { outcome, error: describe(error) };
    if (!step) return this.#endReport(queues, 0);
    // The step has taken effect, and only the ack had its record.
    const end = () => this.#endReport(queues, 0);
    const body = stringify({ token: rejected.event.token, step });
    this.host.subscription.sendStep("record_step", body).then(end, end);
  }

  /** The node releases an event once it is missing from `holding`. */
  #drop(queues: OutcomeQueue[], fenced: string[]): void {
    this.#confirm(queues, { fenced });
    this.host.subscription.renew();
  }

  #endReport(queues: OutcomeQueue[], pauseMs: number): void {
    this.#nOpen -= 1;
    for (const queue of queues) {
      queue.nSent = 0;
      this.#schedule(queue, pauseMs);
    }
  }

  #logRefusal(event: LeasedEvent, error: string): void {
    logOf(this.host, event).warn("the node has refused the result of the handler", { error });
  }
}

/** Only a node can end an attempt, and a proxy's errors have no code. */
function isRejectedByNode(error: unknown): error is RequestError {
  return error instanceof RequestError && Boolean(error.code) && !error.isTransient;
}

/** Whether the report's content is at fault. */
function isBadReport(error: unknown): error is RequestError {
  return error instanceof RequestError && [400, 413, 422].includes(error.status ?? 0);
}

/** Appends as many of a queue's outcomes as fit into the report, and counts them in `nSent`. */
function appendOutcomes(outcomes: string, queue: OutcomeQueue): string {
  for (const { event, outcome, durationUs } of queue.items) {
    const isVoid = outcome !== OVERDUE && queue.isVoid(event);
    const json = encodeOutcome(event.token, isVoid ? RELEASE : outcome, durationUs);
    if (outcomes && outcomes.length + json.length > REPORT_CHARS_MAX) break;
    outcomes += outcomes ? `,${json}` : json;
    queue.nSent += 1;
    // A report has at most one outcome per token.
    if (queue.isSuspect || (outcome === OVERDUE && queue.items[queue.nSent]?.outcome !== OVERDUE))
      break;
  }
  return outcomes;
}
