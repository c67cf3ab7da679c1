// A step's retry policy: pure functions that decide what to record after a failed call, and when to call again.

import { Fatal, RetryIn, Unavailable } from "./errors.js";
import type { Outcome, StepHistory, StoredStep } from "./protocol.js";
import type { StepOptions } from "./step-types.js";
import { optionalMillis } from "./time.js";

const BACKOFF_FIRST_MS = 1_000;
const BACKOFF_LAST_MS = 60_000;
/** A retry that is due this soon runs now, because clocks differ slightly. */
const EARLY_MS_MAX = 50;

/** A limit that the step does not set is `Infinity`. */
export interface StepPolicy {
  readonly attempts: number;
  readonly retryForMs: number;
  readonly timeoutMs: number;
  readonly isBounded: boolean;
  /** Absent if the step follows its event's retry policy. */
  readonly backoff: { readonly firstMs: number; readonly lastMs: number } | undefined;
}

/** Why an attempt ends without its handler, and what to report. */
export interface Suspension {
  readonly outcome: Outcome["outcome"];
  readonly error: unknown;
  readonly delayMs?: number;
}

/** Throws a `RangeError` for invalid options. */
export function policyOf({
  attempts = Infinity,
  backoff,
  retryFor,
  timeout,
}: StepOptions): StepPolicy {
  if (attempts < 1 || Math.floor(attempts) !== attempts)
    throw new RangeError(`attempts is ${attempts}; it must be a positive integer`);
  const timeoutMs = optionalMillis(timeout) ?? Infinity;
  if (timeoutMs === 0) throw new RangeError("timeout is 0; it must be positive");
  const last = optionalMillis(backoff?.last);
  const firstMs = optionalMillis(backoff?.first) ?? Math.min(BACKOFF_FIRST_MS, last ?? Infinity);
  const lastMs = last ?? Math.max(firstMs, BACKOFF_LAST_MS);
  if (firstMs === 0 || firstMs > lastMs)
    throw new RangeError(
      `backoff goes from ${firstMs} to ${lastMs} ms; it needs 0 < first <= last`,
    );
  const retryForMs = optionalMillis(retryFor) ?? Infinity;
  const isBounded = attempts < Infinity || retryForMs < Infinity;
  return {
    attempts,
    retryForMs,
    timeoutMs,
    isBounded,
    backoff: isBounded || backoff ? { firstMs, lastMs } : undefined,
  };
}

/** Where an attempt picks up a step that has no finished record. */
export interface Resumption {
  readonly history: StepHistory;
  /** An interrupted call was the last one that `attempts` allows. */
  readonly isOutOfAttempts: boolean;
  /** A call was interrupted, and `retryFor` has passed. */
  readonly isOutOfTime: boolean;
  /** The remaining backoff. */
  readonly waitMs: number;
}

export function resume(
  policy: StepPolicy,
  record: StoredStep | undefined,
  attempt: number,
  nowMs: number,
): Resumption {
  const wasInterrupted = record?.state === "running";
  const history = {
    calls: record ? (record.calls ?? 1) : 0,
    failures: (record?.failures ?? 0) + (wasInterrupted ? 1 : 0),
    outcome_unknown: wasInterrupted || (record?.outcome_unknown ?? false),
    failing_since_ms: record?.failing_since_ms,
  };
  // A deploy returns the event under the same attempt number. It uses a call, but not the time of `retryFor`.
  const hasCrashed = wasInterrupted && policy.isBounded && record.attempt !== attempt;
  if (hasCrashed) history.failing_since_ms ??= nowMs;
  const waitMs = (record?.retry_at_ms ?? nowMs) - nowMs;
  return {
    history,
    isOutOfAttempts: wasInterrupted && history.failures >= policy.attempts,
    isOutOfTime: hasCrashed && timeLeftMs(policy, history, nowMs) <= 0,
    waitMs: waitMs > EARLY_MS_MAX ? waitMs : 0,
  };
}

/** Counts a failed call. Without a `retry`, the failure is final. `random` is between 0 and 1. */
export function afterFailure(
  policy: StepPolicy,
  before: StepHistory,
  error: unknown,
  nowMs: number,
  random: number,
): { history: StepHistory; retry?: Suspension } {
  const isCounted = !(error instanceof Unavailable || error instanceof RetryIn);
  const history = {
    ...before,
    failures: before.failures + (isCounted ? 1 : 0),
    failing_since_ms: before.failing_since_ms ?? nowMs,
  };
  if (error instanceof Fatal || isExhausted(policy, history, nowMs)) return { history };
  if (error instanceof Unavailable) return { history, retry: { outcome: "unavailable", error } };
  const wantedMs =
    error instanceof RetryIn ? error.delayMs : backoffMs(policy, history.failures, random);
  if (wantedMs === undefined) return { history, retry: { outcome: "retry", error } };
  const leftMs = timeLeftMs(policy, history, nowMs);
  const isBounded = isCounted ? policy.isBounded : leftMs < Infinity;
  const delayMs = Math.min(wantedMs, leftMs);
  return { history, retry: { outcome: isBounded ? "step_retry" : "retry", error, delayMs } };
}

/** A broken rule wins, then the first failure without a delay, then the shortest delay. */
export function prevailing(first: Suspension | undefined, second: Suspension): Suspension {
  return first && rank(first) <= rank(second) ? first : second;
}

function rank({ outcome, delayMs }: Suspension): number {
  if (outcome === "unstorable") return -2;
  return outcome === "release" ? Infinity : (delayMs ?? -1);
}

function backoffMs({ backoff }: StepPolicy, nFailures: number, random: number): number | undefined {
  if (!backoff) return undefined;
  const fullMs = Math.min(backoff.lastMs, backoff.firstMs * 2 ** (nFailures - 1));
  return Math.ceil((fullMs * (1 + random)) / 2);
}

function isExhausted(policy: StepPolicy, history: StepHistory, nowMs: number): boolean {
  return history.failures >= policy.attempts || timeLeftMs(policy, history, nowMs) <= 0;
}

function timeLeftMs(policy: StepPolicy, history: StepHistory, nowMs: number): number {
  return (history.failing_since_ms ?? nowMs) + policy.retryForMs - nowMs;
}
