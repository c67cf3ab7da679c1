// The options of services, handlers and tasks.

import type { Duration } from "./time.js";

/**
 * A retry policy with exponential backoff. Each delay is random, between zero and a limit that doubles from `first` to
 * `last`.
 */
export interface Retry {
  /** Default: 100 ms. */
  first?: Duration;
  /** Default: 30 s. */
  last?: Duration;
  /**
   * The maximum number of attempts, including the first. By default, an event is retried for a day, or until it has
   * timed out 20 times in a row. In a broadcast service, an event without steps gets 20 attempts.
   */
  attempts?: number;
}

/**
 * A concurrency and rate limit for a whole service, across all instances. Set at most one rate, as a positive integer.
 */
export type Limit = { concurrency?: number } & (
  | { perSecond?: number; perMinute?: never; perHour?: never }
  | { perSecond?: never; perMinute?: number; perHour?: never }
  | { perSecond?: never; perMinute?: never; perHour?: number }
);

/** Ready keys with a higher priority get most of the workers, but never all. Per-key order is preserved. */
export type Priority = "low" | "normal" | "high";

/** How a handler's events are processed. A service's policy provides the defaults for its handlers. */
export interface Policy {
  /** After this long, `cx.signal` is aborted. A handler that finishes regardless still succeeds. Default: 30 s. */
  timeout?: Duration;
  retry?: Retry;
  /** How long `RetryIn` may keep an event waiting, from its first failure. Default: 24 hours. */
  waitLimit?: Duration;
  /**
   * What happens to an event that exhausts its attempts, cannot be decoded, or produces a result that cannot be stored.
   * Default: `pause_key` in a stateful service, and otherwise `dead_letter`.
   */
  onMaxAttempts?: "dead_letter" | "pause_key";
  /** Default: `normal`. */
  priority?: Priority;
  /**
   * Lets anyone who may publish an event cancel it; see `Client.cancelEvent`. Operators always can. Default: `false`.
   */
  cancellable?: boolean;
}

export interface ServiceOptions extends Policy {
  /** The number of keys that this process handles concurrently, from 1 to 1,024. Default: 8. */
  workers?: number;
  /**
   * Where a new service starts reading. Without it, the service starts at the earliest retained event, but a stateful or
   * broadcast service is rejected if retention has deleted earlier events.
   */
  from?: "earliest" | "latest";
  /** Event types that are acknowledged without a handler, such as the type of a removed handler. */
  ignore?: readonly string[];
  /** Headers that emitted events inherit from the current event, such as `tenant`. */
  propagate?: readonly string[];
  limit?: Limit;
  /** A per-tenant limit. An event's tenant is its key up to the first `separator`. */
  limitPerKeyPrefix?: Limit & { separator: string };
  /** Stops all services with an error if a resource or a task keeps failing this long. Default: never. */
  escalateAfter?: Duration;
}

export interface StatelessOptions extends ServiceOptions {
  /** Delivers every event to every process, for in-memory caches. The process is ready once it has caught up. */
  broadcast?: boolean;
  /** A batch starts once it has `size` events (1 to 256), or an event has waited for `wait`. Default: 64, no wait. */
  batch?: { size: number; wait?: Duration };
}

export interface TaskOptions {
  /** A `permanent` task always restarts, a `transient` one after an error, a `temporary` one never. Default: `permanent`. */
  restart?: "permanent" | "transient" | "temporary";
}
