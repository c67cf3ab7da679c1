// One attempt's copy of its event's step journal.

import { StepCancelled, StepFailed } from "./errors.js";
import type { OpenedSteps, StoredStep } from "./protocol.js";
import { monotonicMs } from "./time.js";

export const STEPS_MAX = 1_000;

export class StepRecords {
  readonly keyPrefix: string;
  readonly isCancelling: boolean;
  /** What earlier attempts have recorded, oldest first. */
  readonly earlier: readonly StoredStep[];
  /** Whether this attempt has finished a step. */
  hasProgressed = false;
  /** The duration of the slowest call so far. */
  longestMs: number;
  readonly #records: Map<string, StoredStep>;
  /** The steps that have a record, or soon will. */
  readonly #reserved: Set<string>;
  /** The latest end among the finished steps. */
  #lastEndMs: number;
  readonly #clockOffsetMs: number;

  constructor({ key_prefix, steps, now_ms, cancelling = false }: OpenedSteps) {
    this.keyPrefix = key_prefix;
    this.isCancelling = cancelling;
    this.earlier = steps;
    this.longestMs = Math.max(0, ...steps.map((step) => step.duration_ms));
    this.#records = new Map(steps.map((step) => [step.name, step]));
    this.#reserved = new Set(this.#records.keys());
    this.#lastEndMs = Math.max(0, ...steps.filter(isFinished).map(endOf));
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

  /** The start of a call that begins now. */
  startMs(): number {
    return Math.max(this.nowMs(), this.#lastEndMs);
  }

  /** The end of a step that finishes now. It follows all other ends, and its own start, by which a restart finds outer steps. */
  takeEndMs(startedMs: number): number {
    return (this.#lastEndMs = Math.max(this.nowMs(), this.#lastEndMs + 1, startedMs + 1));
  }

  /** Sorts replayed steps by their ends. Older libraries left ties, which the order of the records breaks. */
  orderOf(record: StoredStep): number {
    return endOf(record) + (this.earlier.indexOf(record) + 1) / (2 * STEPS_MAX);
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
    const earlier = this.earlier.filter(isFinished);
    // A replayed step skips the steps inside it. It is listed before them only if it had an unfinished record.
    const isSkipped = (inner: StoredStep, index: number) =>
      earlier.some(
        (outer, outerIndex) =>
          reached.has(outer.name) &&
          ranInside(inner, outer) &&
          (index < outerIndex || inner.started_ms < endOf(outer)),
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

export function mayHaveEffect(step: {
  state: string;
  outcome_unknown?: boolean | undefined;
}): boolean {
  return step.state === "succeeded" || step.state === "running" || Boolean(step.outcome_unknown);
}

export function endOf({ started_ms, duration_ms }: StoredStep): number {
  return started_ms + duration_ms;
}

/** The error that a failed or cancelled record stands for. */
export function failureOf({ name, state, error = "", outcome_unknown }: StoredStep): StepFailed {
  if (state === "cancelled") return new StepCancelled(name);
  return new StepFailed(name, error, { outcomeUnknown: outcome_unknown ?? false });
}

function ranInside(inner: StoredStep, outer: StoredStep): boolean {
  // An earlier call of the outer step may have run the inner step, which its last call then replayed.
  if (inner.attempt < outer.attempt || (outer.calls ?? 1) > 1) return true;
  return (
    inner.attempt === outer.attempt &&
    inner.started_ms >= outer.started_ms &&
    endOf(inner) <= endOf(outer)
  );
}
