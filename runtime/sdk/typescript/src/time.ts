// Durations, the monotonic clock, and waiting.

import { afterMicrotasks, clearTimeout, readClock, setTimeout } from "#platform";

/** A timer for a longer time would fire at once. */
const TIMER_MS_MAX = 2 ** 31 - 1;
const UNIT_MS = { ms: 1, s: 1e3, m: 60e3, h: 3_600e3, d: 86_400e3, w: 604_800e3 };
type Unit = keyof typeof UNIT_MS;

/** A number of milliseconds, or a string with a unit: `"250ms"`, `"1.5s"`, `"10m"`, `"2h"`, `"7d"`, `"2w"`. */
export type Duration = number | `${number}${Unit}`;

/** Whole milliseconds, rounded up. A text may have several parts, as in the settings: `1h 30m`. */
export function millis(duration: number | string): number {
  const ms = Math.ceil(typeof duration === "string" ? parseDuration(duration) : duration);
  if (!Number.isSafeInteger(ms) || ms < 0) {
    throw new RangeError(
      `${duration} is not a duration; pass milliseconds, or a string such as "10s"`,
    );
  }
  return ms;
}

export function optionalMillis(duration: Duration | undefined): number | undefined {
  return duration === undefined ? undefined : millis(duration);
}

function parseDuration(text: string): number {
  let total = 0;
  for (const part of text.split(/(?<=[a-z]) *(?=\d)/)) {
    const [, count, unit] = /^([\d.]+) ?([a-z]+)$/.exec(part) ?? [];
    total += Number(count) * UNIT_MS[unit as Unit];
  }
  return Math.round(total);
}

/** Milliseconds of a monotonic clock. In Node.js it is the system's, which all processes share. */
export const monotonicMs: () => number = readClock;

/** A random delay whose limit doubles from 100 ms with each failure. */
export function backoffMs(nFailures: number, maxMs: number): number {
  return Math.min(50 * 2 ** nFailures, maxMs) * (0.5 + Math.random() / 2);
}

/** Waits until the time has passed or the signal is aborted. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    if (signal?.aborted) return resolve();
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, ms);
    signal?.addEventListener("abort", end);
  });
}

/** Waits for some work, but no longer than `ms`. Returns whether the work has ended. */
export async function endsWithin(ms: number, work: Promise<unknown>): Promise<boolean> {
  const { promise: late, resolve } = Promise.withResolvers<boolean>();
  const timer = setTimeout(resolve, Math.min(Math.max(ms, 0), TIMER_MS_MAX), false);
  try {
    return await Promise.race([work.then(() => true), late]);
  } finally {
    clearTimeout(timer);
  }
}

/**
 * One timer for many deadlines, most of which are never reached. It is set again only for an earlier time, so it may
 * ring when nothing is due; its callback then names the next time. It keeps no process alive.
 */
export class Alarm {
  #timer: NodeJS.Timeout | undefined;
  #time = Infinity;

  constructor(private readonly onRing: (now: number) => void) {}

  /** Makes it ring at this time of the monotonic clock, or earlier. */
  ringBy(time: number): void {
    if (time >= this.#time) return;
    clearTimeout(this.#timer);
    this.#time = time;
    const delayMs = Math.min(Math.max(Math.ceil(time - monotonicMs()), 1), TIMER_MS_MAX);
    this.#timer = setTimeout(() => this.#ring(), delayMs).unref();
  }

  clear(): void {
    clearTimeout(this.#timer);
    this.#time = Infinity;
  }

  #ring(): void {
    this.#time = Infinity;
    this.onRing(monotonicMs());
  }
}

let idlers: (() => void)[] = [];

/** Runs a callback once all promise reactions have run, including those that they cause. It must not throw. */
export function whenIdle(run: () => void): void {
  if (idlers.push(run) === 1) void Promise.resolve().then(awaitLastMicrotask);
}

function awaitLastMicrotask(): void {
  const due = idlers;
  idlers = [];
  afterMicrotasks(() => {
    for (const run of due) run();
  });
}
