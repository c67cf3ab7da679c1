// The options of services, handlers and tasks.

import type { Duration } from "./time.js";

/** Exponential back-off. Each delay is random, between zero and a limit that doubles from `first` to `last`. */
export interface Retry {
  /** Default: 100 ms. */
  first?: Duration;
  /** Default: 30 s. */
  last?: Duration;
  /**
   * Including the first attempt. Default: 20, but work in progress is retried for a day: a timer, an ask's answers,
   * or an event that has started a step.
   */
  attempts?: number;
}

/** A limit on the handlers of a whole service, across all its instances. It has at most one rate, a positive integer. */
export type Limit = { concurrency?: number } & (
  | { perSecond?: number; perMinute?: never; perHour?: never }
  | { perSecond?: never; perMinute?: number; perHour?: never }
  | { perSecond?: never; perMinute?: never; perHour?: number }
);

/** Ready keys of a higher priority get most workers, but never all. The order within a key stays. */
export type Priority = "low" | "normal" | "high";

/** The rules for the events of a handler. The rules of a service are the defaults of its handlers. */
export interface Policy {
  /** After this time, the attempt has failed and `cx.signal` is aborted. Default: 30 s. */
  timeout?: Duration;
  retry?: Retry;
  /** How long `RetryIn` may keep an event waiting, from its first failure. Default: 24 hours. */
  waitLimit?: Duration;
  /**
   * The fate of an event after its last attempt, and of an event that is undecodable or whose result cannot be
   * stored. Default: `dead_letter`, but `pause_key` for a stateful service's work in progress; see `Retry.attempts`.
   */
  onMaxAttempts?: "dead_letter" | "pause_key";
  /** Default: `normal`. */
  priority?: Priority;
  /** Lets all who may publish an event cancel it; see `Client.cancelEvent`. Operators always can. Default: `false`. */
  cancellable?: boolean;
}

export interface ServiceOptions extends Policy {
  /** The number of keys that this process handles concurrently, from 1 to 1,024. Default: 8. */
  workers?: number;
  /** Where a new service starts. Default: `earliest`. */
  from?: "earliest" | "latest";
  /** Event types that are acknowledged without a handler, such as the type of a removed handler. */
  ignore?: readonly string[];
  /** Headers that pass from a handled event to its emitted events, such as `tenant`. */
  propagate?: readonly string[];
  limit?: Limit;
  /** A limit for each tenant. The tenant of an event is its key up to the first `separator`. */
  limitPerKeyPrefix?: Limit & { separator: string };
  /** Stops all services with an error if a resource or a task keeps failing this long. Default: never. */
  escalateAfter?: Duration;
}

export interface StatelessOptions extends ServiceOptions {
  /** Gives each process every event, for caches in memory. The process is ready once it has caught up. */
  broadcast?: boolean;
  /** A batch starts with `size` events (1 to 256), or when one has waited for `wait`. Default: 64, no wait. */
  batch?: { size: number; wait?: Duration };
}

export interface TaskOptions {
  /** A `permanent` task always restarts, a `transient` one after an error, a `temporary` one never. Default: `permanent`. */
  restart?: "permanent" | "transient" | "temporary";
}
