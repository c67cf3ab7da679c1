// One attempt's copy of its event's step journal.

import type { OpenedSteps, StoredStep } from "./protocol.js";
import { monotonicMs } from "./time.js";

export const STEPS_MAX = 1_000;

export class StepRecords {
  readonly keyPrefix: string;
  readonly isCancelling: boolean;
  /** Whether an earlier attempt has recorded anything. */
  readonly hasEarlierSteps: boolean;
  /** Whether this attempt has finished a step. */
  hasProgressed = false;
  /** The duration of the slowest call so far. */
  longestMs: number;
  readonly #records: Map<string, StoredStep>;
  /** The steps that have a record, or soon will. */
  readonly #reserved: Set<string>;
  readonly #finishedEarlier: StoredStep[];
  readonly #clockOffsetMs: number;

  constructor({ key_prefix, steps, now_ms, cancelling = false }: OpenedSteps) {
    this.keyPrefix = key_prefix;
    this.isCancelling = cancelling;
    this.hasEarlierSteps = steps.length > 0;
    this.longestMs = Math.max(0, ...steps.map((step) => step.duration_ms));
    this.#records = new Map(steps.map((step) => [step.name, step]));
    this.#reserved = new Set(this.#records.keys());
    this.#finishedEarlier = steps.filter(isFinished);
    this.#clockOffsetMs = now_ms - monotonicMs();
  }

  get isEmpty(): boolean {
    return this.#records.size === 0;
  }

  get finished(): StoredStep[] {
    return [...this.#records.values()].filter(isFinished);
  }

  /** The cluster's time. It never jumps within an attempt. */
  nowMs(): number {
    return Math.floor(monotonicMs() + this.#clockOffsetMs);
  }

  get(name: string): StoredStep | undefined {
    return this.#records.get(name);
  }

  /** Returns `false` if the journal is full. */
  reserve(name: string): boolean {
    if (this.#reserved.size < STEPS_MAX) this.#reserved.add(name);
    return this.#reserved.has(name);
  }

  /** Applies a committed record, as the node has. */
  apply(record: StoredStep, isAfterFailure: boolean): void {
    if (isAfterFailure) {
      for (const earlier of this.#records.values()) if (isFailure(earlier)) earlier.handled = true;
    }
    this.#records.set(record.name, record);
    this.hasProgressed ||= isFinished(record);
    this.longestMs = Math.max(this.longestMs, record.duration_ms);
  }

  /** The steps that earlier attempts finished, and that this attempt has not reached. */
  unreached(reached: ReadonlySet<string>): string[] {
    const earlier = this.#finishedEarlier;
    // A replayed step skips the steps inside it. It is listed before them only if it had an unfinished record.
    const isSkipped = (inner: StoredStep, index: number) =>
      earlier.some(
        (outer, outerIndex) =>
          reached.has(outer.name) &&
          ranInside(inner, outer) &&
          (index < outerIndex || inner.started_ms < outer.started_ms + outer.duration_ms),
      );
    return earlier
      .filter((step, index) => !reached.has(step.name) && !isSkipped(step, index))
      .map(({ name }) => name);
  }
}

export function isFinished({ state }: StoredStep): boolean {
  return state !== "running" && state !== "retrying";
}

export function isFailure({ state }: StoredStep): boolean {
  return state === "failed" || state === "cancelled";
}

function ranInside(inner: StoredStep, outer: StoredStep): boolean {
  // An earlier call of the outer step may have run the inner step, which its last call then replayed.
  if (inner.attempt < outer.attempt || (outer.calls ?? 1) > 1) return true;
  return (
    inner.attempt === outer.attempt &&
    inner.started_ms >= outer.started_ms &&
    inner.started_ms + inner.duration_ms <= outer.started_ms + outer.duration_ms
  );
}
