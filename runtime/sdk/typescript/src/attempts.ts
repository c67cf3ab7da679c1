// The attempts that one service holds. They outlive connections and nodes, until they are confirmed or fenced.

import { setImmediate } from "#platform";
import type { Grant, LeasedEvent, ReportResponse } from "./protocol.js";
import { RUN_MS_MAX, Run, type RunHost } from "./run.js";
import { monotonicMs } from "./time.js";

/** Ticks round this up to a second. */
const HEARTBEAT_MS = 900;
/** Shorter jobs need no heartbeat. */
const FIRST_HEARTBEAT_MS = 500;
/** Larger heartbeats name one token per run, which extends the others too. */
const HEARTBEAT_TOKENS_MAX = 1_024;
/** An event starts only with enough of its lease left for two heartbeats. */
const LEASE_MARGIN_MS = 2_000;

export class Attempts {
  /** Each run, with the instance ID under which it was granted. */
  readonly #runs = new Map<Run, string>();
  #heartbeatAt = 0;
  #onEmpty: (() => void) | undefined;

  constructor(private readonly host: RunHost) {}

  get isEmpty(): boolean {
    return this.#runs.size === 0;
  }

  get tokens(): string[] {
    return this.#all.flatMap((run) => run.heldEvents.map(({ token }) => token));
  }

  /** Starts a grant's events, or releases them unless `mayStart`. Its lease began after `since`. */
  accept({ events, instance, expires_in_ms = 0 }: Grant, since: number, mayStart: boolean): void {
    this.#fenceReplaced(events, instance);
    const groups = events.length === 1 ? [events] : Map.groupBy(events, ({ run }) => run).values();
    const runs: Run[] = [];
    for (const group of groups) {
      const run = new Run(this.host, group, this.#remove);
      this.#runs.set(run, instance);
      runs.push(run);
    }
    this.#start(runs, mayStart ? since + expires_in_ms - LEASE_MARGIN_MS : -Infinity);
  }

  /** Ends the attempts that a node has cancelled or fenced. */
  revoke({ cancelled, fenced }: Partial<ReportResponse>): void {
    if (!cancelled && !fenced) return;
    const [cancelledTokens, fencedTokens] = [new Set(cancelled), new Set(fenced)];
    for (const run of this.#all) {
      for (const event of run.events) {
        if (cancelledTokens.has(event.token)) run.cancel(event);
        if (fencedTokens.has(event.token)) run.fence(event, "its token is stale");
      }
    }
  }

  /** Enforces time limits, and sends a heartbeat if one is due. */
  tick(now: number): void {
    const runs = this.#all;
    for (const run of runs) run.tick(now);
    const hasLongJob = runs.some((run) => now - run.startedAt >= FIRST_HEARTBEAT_MS);
    if (now < this.host.subscription.reportBy && !(hasLongJob && now >= this.#heartbeatAt)) return;
    if (hasLongJob) this.#heartbeatAt = now + HEARTBEAT_MS;
    const byRun = runs.map((run) => run.describe(now));
    const running = byRun.flat();
    void this.host.reporter.sendHeartbeat(
      running.length > HEARTBEAT_TOKENS_MAX ? byRun.flatMap((all) => all.slice(0, 1)) : running,
    );
  }

  repeatOverdue(): void {
    for (const run of this.#all) run.repeatOverdue();
  }

  releaseUnstarted(): void {
    for (const run of this.#all) run.releaseRest();
  }

  async whenEmpty(): Promise<void> {
    if (!this.isEmpty) await new Promise<void>((resolve) => (this.#onEmpty = resolve));
  }

  interruptAll(reason: string): void {
    for (const run of this.#all) for (const event of run.runningEvents) run.fence(event, reason);
  }

  get #all(): Run[] {
    return [...this.#runs.keys()];
  }

  readonly #remove = (run: Run): void => {
    this.#runs.delete(run);
    if (this.isEmpty) this.#onEmpty?.();
  };

  /** Between blocking handlers, the event loop gets a turn. */
  #start(runs: Run[], startBy: number): void {
    const turnEndsAt = monotonicMs() + RUN_MS_MAX;
    for (let index = 0; index < runs.length; index++) {
      const now = monotonicMs();
      if (now >= turnEndsAt)
        return void setImmediate(() => this.#start(runs.slice(index), startBy));
      if (now < startBy) runs[index]!.start(now);
      else runs[index]!.releaseRest();
    }
  }

  /** A new event can reveal a stale token before any response does. */
  #fenceReplaced(events: readonly LeasedEvent[], instance: string): void {
    let offsets: Set<number> | undefined;
    for (const [run, grantedTo] of this.#runs) {
      const hasMoved = grantedTo !== instance;
      for (const old of run.runningEvents) {
        offsets ??= new Set(events.map(({ offset }) => offset));
        if (!hasMoved && !offsets.has(old.offset)) continue;
        const isReplaced = events.some(
          ({ topic, offset, key }) =>
            (topic === old.topic && offset === old.offset) || (hasMoved && key && key === old.key),
        );
        if (isReplaced) run.fence(old, "the event or its key was delivered again");
      }
    }
  }
}
