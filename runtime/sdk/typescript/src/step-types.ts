// The types of `cx.step`, which say what JSON makes of a result.

import type { Json } from "./json.js";
import type { Input, Output, Schema } from "./schema.js";

type Method = (...args: never[]) => unknown;

/** The values that do not consist of their fields, such as a `Map`, bytes or a promise. */
type Opaque =
  | { readonly [Symbol.toStringTag]: string }
  | ReadonlyMap<unknown, unknown>
  | ReadonlySet<unknown>
  | RegExp
  | Response
  | symbol;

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
 * A value after its way through JSON. A `Date` is a string, a small `bigint` is a number, an object has lost its
 * methods, and a result of `undefined` is `null`. A type does not show which fields are getters of a class, and those
 * are lost too.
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
    : T extends { toJSON(): infer Written }
      ? Converted<Written>
      : T extends readonly unknown[]
        ? { -readonly [Index in keyof T]: Exclude<Converted<T[Index]>, undefined> }
        : { -readonly [Name in keyof T as FieldName<T, Name>]: Converted<T[Name]> };

/** The same type, with `never` in each place that JSON cannot hold. */
type Encodable<T> = unknown extends T
  ? T
  : T extends Json | void
    ? T
    : T extends Opaque
      ? never
      : T extends { toJSON(): unknown } | Method
        ? T
        : T extends readonly unknown[]
          ? { [Index in keyof T]: Exclude<Encodable<T[Index]>, undefined> }
          : { [Name in keyof T]: Encodable<T[Name]> };

type IfEncodable<T> = [T] extends [Exclude<Encodable<T>, Method>]
  ? unknown
  : "JSON cannot hold the result of this step; return plain data";

export interface StepOptions {
  /**
   * The arguments of the call, of which a hash is recorded. If a later attempt has another input, for example after a
   * deploy, the event becomes a dead letter instead of getting a result that belongs to other arguments.
   */
  input?: unknown;
}

/** The part of a context that handlers of batches and reactions to dead letters lack. */
export interface HasSteps {
  /**
   * Runs a call and commits its result, unless an earlier attempt of this event has done so. Each attempt, also the
   * first, gets the recorded result as JSON has left it. With a `result` schema, it gets the output of that schema.
   *
   * ```ts
   * const charge = await cx.step("charge", (key) => bank.charge(cents, key), { result: Charge, input: cents });
   * ```
   *
   * - A result is found by its `name`, so steps may run concurrently, and a deploy may reorder them. In a loop, give
   *   each turn its own name. Steps may be nested: wrap a race in a step, and each attempt has the same winner.
   * - The call runs again if its process crashes before the commit. So it gets an idempotency `key` of 32 hex digits,
   *   which is the same at each attempt.
   * - Only the result is kept. Change the state and emit events after the step, and not inside it.
   * - An error of the call records nothing, and rejects the step. Only `Fatal` is recorded, as its text.
   * - A recorded step renews the attempts of its event. The timeout of the handler covers all steps of one attempt,
   *   and the attempt ends only when its running steps have ended.
   *
   * The event becomes a dead letter, even if the handler catches the error, if a name does not have 1 to 128 bytes or is
   * used twice, if the `input` has changed, or if a result does not fit JSON or its schema. The same holds beyond the
   * limits: 256 KiB for a result, and 1,000 steps with 1 MiB for an event.
   *
   * @throws {StepFailed} if the call has thrown `Fatal`, in this attempt or an earlier one.
   */
  step<Result extends Schema>(
    name: string,
    call: (key: string) => NoInfer<Input<Result> | PromiseLike<Input<Result>>>,
    options: StepOptions & { result: Result },
  ): Promise<Output<Result>>;
  /** A step without a schema. Its result is {@link AsJson | what JSON makes of the value}. */
  step<Returned>(
    name: string,
    call: ((key: string) => Returned) & NoInfer<IfEncodable<Awaited<Returned>>>,
    options?: StepOptions & { result?: undefined },
  ): Promise<AsJson<Awaited<Returned>>>;
}
