// The types of `cx.step`, which say what JSON makes of a result.

import type { Json } from "./json.js";
import type { Input, Output, Schema } from "./schema.js";
import type { Duration } from "./time.js";

type Method = (...args: never[]) => unknown;

/** The values that do not consist of their fields, such as a `Date`, a `Map`, bytes or a promise. */
type Opaque =
  | { readonly [Symbol.toStringTag]: string }
  | ReadonlyMap<unknown, unknown>
  | ReadonlySet<unknown>
  | { toJSON(): unknown }
  | RegExp
  | Response
  | symbol;

/** Some drivers return their rows as an array with further fields, such as `count`. */
type HasOnlyItems<T> = keyof T extends keyof unknown[] | `${number}` ? true : false;

type FieldName<T, Name extends keyof T> = Name extends symbol
  ? never
  : 0 extends 1 & T[Name]
    ? Name
    : NonNullable<T[Name]> extends Method
      ? [NonNullable<T[Name]>] extends [never]
        ? Name
        : never
      : Name;

/**
 * A step result after its round trip through JSON. Objects lose their methods, arrays keep only their items, a small
 * `bigint` is a number, and a result of `undefined` is `null`.
 */
export type AsJson<T> = 0 extends 1 & T
  ? T
  : unknown extends T
    ? Json
    : T extends void
      ? null
      : Converted<T>;

type Converted<T> = 0 extends 1 & T
  ? T
  : unknown extends T
    ? Json | undefined
    : [T, Json] extends [Json, T]
      ? T
      : ConvertedEach<T>;

type ConvertedEach<T> = T extends string | number | boolean | null | undefined
  ? T
  : T extends bigint
    ? number | bigint
    : T extends readonly unknown[]
      ? HasOnlyItems<T> extends true
        ? { -readonly [Index in keyof T]: Exclude<Converted<T[Index]>, undefined> }
        : Converted<T[number]>[]
      : { -readonly [Name in keyof T as FieldName<T, Name>]: Converted<T[Name]> };

/** The same type, with `never` in each place that JSON cannot hold. */
type Encodable<T> = unknown extends T
  ? T
  : T extends Json | void
    ? T
    : T extends Opaque
      ? never
      : T extends Method
        ? T
        : T extends readonly unknown[]
          ? readonly Exclude<Encodable<T[number]>, undefined>[]
          : { [Name in keyof T]: Encodable<T[Name]> };

export type IfEncodable<T> = [T] extends [Exclude<Encodable<T>, Method>]
  ? unknown
  : "JSON cannot hold the result of this step; return plain data, or add a result schema";

/**
 * A step's options. Without `attempts` or `retryFor`, only `Fatal` fails a step permanently, and the event's policy
 * limits its retries.
 */
export interface StepOptions {
  /**
   * The call's arguments, whose hash is recorded. If a later attempt passes a different input, for example after a
   * deploy, the event is dead-lettered instead of receiving a result that belongs to other arguments.
   */
  input?: unknown;
  /**
   * The most calls, including interrupted ones. `Unavailable` and `RetryIn` do not count. If the last call fails, the
   * step throws `StepFailed`. If a deploy, a crash or the handler's timeout interrupts it, the key pauses or the event
   * becomes a dead letter.
   */
  attempts?: number;
  /** Throws `StepFailed` if a call still fails this long after the first failure, even with `Unavailable`. */
  retryFor?: Duration;
  /**
   * The delay between calls doubles from `first` to `last`, less a jitter of up to 50%. Default: 1 s to 60 s with
   * `attempts` or `retryFor`, and otherwise the event's backoff.
   */
  backoff?: { first?: Duration; last?: Duration };
  /**
   * Fails a call that takes longer, with an unknown outcome. Read `cx.signal` inside the call and pass it on. A call
   * that finishes regardless keeps its result, unless it listened for the abort or saw `aborted` as true. If the
   * handler has less time left, its attempt is extended.
   */
  timeout?: Duration;
  /**
   * Marks a step that a deploy adds to a workflow, so that open runs call it even if they are already past this point.
   * Without it, they pause, because the step might be a renamed one. Other handlers ignore it.
   */
  added?: boolean;
}

/** The part of a context that runs steps. Batch handlers and dead-letter reactions do not have it. */
export interface HasSteps {
  /**
   * Runs a durable step: runs a call and commits its result, unless an earlier attempt already did. Every attempt,
   * including the first, receives the recorded result after a round trip through JSON. With a `result` schema, it
   * receives that schema's output.
   *
   * ```ts
   * const charge = await cx.step("charge", (key) => bank.charge(cents, key), { result: Charge, input: cents });
   * ```
   *
   * - A result is found by its `name`, so steps may run concurrently, and a deploy may reorder them. In a loop, give
   *   each iteration its own name. Steps may be nested.
   * - Every attempt gets concurrent results in the order in which they first finished, so `Promise.race` over steps keeps
   *   its winner. A loser that is still running when the handler returns is abandoned: `cx.signal` is aborted inside it,
   *   and it is never called again.
   * - The call runs again if its process crashes before the commit. So it gets an idempotency `key` of 32 hex digits,
   *   which is stable across attempts.
   * - Only the result is kept, so do not assign outer variables in the call. It cannot change the state, maps or timers,
   *   emit, ask, reply, take a ticket, or use `cx.db`.
   * - The handler sees only recorded outcomes. After a retryable error, a deploy or the handler's timeout, **the promise
   *   never settles**, and the next attempt starts the handler again. So `catch`, `finally` and `using` around the step
   *   do not run. Acquire locks and connections inside the call, or release them when `cx.signal` is aborted.
   * - Running sibling steps finish before the attempt ends, and before `StepFailed` is thrown.
   * - Do not race a step against your own timer, because the attempt fails if the timer wins. Use the `timeout` option.
   * - A finished step resets its event's attempts. The handler's timeout covers all steps of one attempt.
   *
   * The event fails without a retry if a call makes a forbidden change, if a name is not 1 to 128 bytes long or is used
   * twice, if the `input` has changed, or if a result does not fit JSON or its schema. The same happens if a limit is
   * exceeded: 1 MiB of JSON per result, and 1,000 steps per event.
   *
   * @throws {StepFailed} if the call threw `Fatal` or exhausted its retry policy, in this attempt or an earlier one.
   * @throws {StepCancelled} if the event was cancelled. It is a `StepFailed`.
   */
  step<Result extends Schema>(
    name: string,
    call: (key: string) => NoInfer<Input<Result> | PromiseLike<Input<Result>>>,
    options: StepOptions & { result: Result },
  ): Promise<Output<Result>>;
  /** A step without a schema. It must return {@link AsJson | plain data}: a `Date` or a class with getters is rejected. */
  step<Returned>(
    name: string,
    call: ((key: string) => Returned) & NoInfer<IfEncodable<Awaited<Returned>>>,
    options?: StepOptions & { result?: undefined },
  ): Promise<AsJson<Awaited<Returned>>>;
}
