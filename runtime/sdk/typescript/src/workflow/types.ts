// The public types of workflows.

import type { Cx, EmitOptions, StateCx } from "../cx.js";
import type { AskFailed } from "../errors.js";
import type { DataOf, EventType, ReplyValue, RequestType } from "../event.js";
import type { Policy } from "../options.js";
import type { Input, Output, Schema } from "../schema.js";
import type { AsJson, HasSteps, IfEncodable } from "../step-types.js";
import type { ServiceRef } from "../ticket.js";
import type { Duration } from "../time.js";

declare const repliesWith: unique symbol;

/** `timeout` limits the code between two waits, not the run. All workflows of a service need the same `retry`. */
export interface WorkflowOptions<Receives extends EventType = EventType> extends Pick<
  Policy,
  "timeout" | "retry" | "priority"
> {
  /**
   * The signal types for `wf.receive`. Each needs a key, and cannot have an ordinary handler in this service.
   * With the start type in this list, that event starts a run, or else signals the open one.
   */
  receives?: readonly Receives[];
  /** What happens to a start with a different ID while the key has an open run. Default: `queue`. */
  ifRunning?: "queue" | "skip";
  /** Lets everyone who may start a run cancel it. Operators always can. Default: `true`. */
  cancellable?: boolean;
  /** How long a finished run keeps its ID, result and timeline: 10 minutes to 365 days. Default: a day. */
  keepFor?: Duration;
  /** How long a failed run stays visible, if that is longer: 10 minutes to 365 days. Default: a week. */
  keepFailedFor?: Duration;
}

/** A received event. With several types, `signal.type === Approve.type` narrows it. */
export type Signal<E extends EventType> = E extends EventType
  ? { readonly type: E["type"]; readonly data: DataOf<E>; readonly [repliesWith]: E["reply"] }
  : never;

export interface ReceiveOptions<E extends EventType> {
  /** Resolves with `undefined` after this time. Default: waits forever. */
  timeout?: Duration | undefined;
  /**
   * An absolute deadline instead of `timeout`, which several receives can share. Only signals published by then count,
   * however late they are handled.
   */
  until?: Date | undefined;
  /** Takes only a matching signal, and leaves the others buffered. It must be a pure function. */
  where?: ((data: DataOf<E>) => boolean) | undefined;
}

export interface AskOptions {
  /** Fails the unanswered requests after this time. They may still be handled. Default and maximum: 90 days. */
  timeout?: Duration | undefined;
}

/** An ask, which is sent when it is first awaited, selected or joined. */
export interface AskHandle<Result> extends Promise<Result> {
  /**
   * Cancels the requests, and waits until they have ended. Awaiting the ask then gives its replies or `AskFailed`.
   * An ask that has not been sent never is. Calling this on an ask that has timed out pauses the run.
   */
  cancel(): Promise<void>;
}

/** The winner of a `select`. Comparing its `name` narrows its `value`. */
export type Selected<Branches> = {
  [Name in keyof Branches & (string | number)]: {
    readonly name: `${Name}`;
    readonly value: Awaited<Branches[Name]>;
  };
}[keyof Branches & (string | number)];

type Effectful = "key" | "resources" | "log" | "now" | "emit" | "emitRaw" | "replyTo";
type Stateful =
  | "state"
  | "map"
  | "setTimer"
  | "setTimerAt"
  | "cancelTimer"
  | "expireIn"
  | "cancelExpiry"
  | "deleteState";

/** The context inside `wf.once`. State, maps and timers need a service with `state`. */
export type OnceCx<State = never, Resources = {}> = Pick<Cx<Resources>, Effectful> &
  ([State] extends [never] ? unknown : Pick<StateCx<State>, Stateful>);

/**
 * The context of a workflow function. Await every method, and give each call a name that is unique within the run.
 *
 * At a wait (`sleep`, `receive` or an ask), the run commits and frees its worker. When the wait ends, the function runs
 * again from the top, and finished calls replay their recorded results. So code outside `step` and `once` must be
 * deterministic and free of side effects. Concurrent steps replay in the order in which they finished.
 *
 * A wait starts when it is first awaited, or passed to `select` or `join`, and can be awaited again.
 *
 * **A wait suspends the function with a promise that never settles.** Nothing unwinds, so `catch`, `finally` and `using`
 * don't run then. They run when the function really leaves their block, and again in later replays:
 *
 * - Steps and waits inside `finally` are safe, and take effect once.
 * - A lock or connection that is held across a wait is never released. Acquire it inside a step.
 *
 * Breaking a rule pauses the key with an error that names the run, and cannot be caught. Examples are a repeated name,
 * a wait in `Promise.race` or `Promise.all`, and a missing `await`. Fix the code, then resume the run. A run that a
 * deploy does not fit pauses before any new effect, and resumes by itself once fitting code returns.
 *
 * A cancellation throws `StepCancelled` once, at the next step or wait. Compensate, then rethrow it.
 */
export interface Workflow<
  Start extends EventType = EventType,
  Receives extends EventType = EventType,
  State = unknown,
  Resources = {},
>
  extends HasSteps, Pick<Cx<Resources>, "key" | "service" | "resources" | "log" | "progress"> {
  /** The start event's ID. */
  readonly runId: string;
  /** Aborted like `cx.signal`, and when the function suspends or ends. Pass it to `fetch` inside a step. */
  readonly signal: AbortSignal;

  /** Sleeps durably. A sleep that has begun keeps its deadline, even if a deploy changes the duration. */
  sleep(name: string, duration: Duration): Promise<void>;
  /** Sleeps durably until a time on the cluster's clock. */
  sleepUntil(name: string, time: Date): Promise<void>;

  /**
   * Waits for the oldest matching signal with this run's key, including one that arrived earlier.
   *
   * ```ts
   * const decision = await wf.receive("decision", Decide, { timeout: "3d" });
   * if (decision?.data.approved) await wf.step("pay", pay);
   * ```
   */
  receive<E extends Receives>(
    name: string,
    types: E | readonly E[],
    options?: NoInfer<ReceiveOptions<E>> & { timeout?: undefined; until?: undefined },
  ): Promise<Signal<E>>;
  /** Waits for a signal, and resolves with `undefined` after the timeout or deadline. */
  receive<E extends Receives>(
    name: string,
    types: E | readonly E[],
    options: NoInfer<ReceiveOptions<E>>,
  ): Promise<Signal<E> | undefined>;

  /** Replies to a signal's caller at the next wait or at the end. If the run ends without a reply, the request fails. */
  reply<Reply extends Schema>(
    signal: { readonly [repliesWith]: Reply },
    reply: NoInfer<ReplyValue<Reply>>,
  ): Promise<void>;

  /**
   * Sends a request and waits for its reply. Asking a workflow makes it a child workflow. A cancellation is forwarded
   * to the request, and the wait continues until the request ends.
   *
   * @throws {AskFailed} if the request ends without a reply. It is a `StepFailed`.
   */
  ask<Data extends Schema, Reply extends Schema>(
    name: string,
    service: ServiceRef,
    type: EventType<Data, Reply>,
    data: Input<Data>,
    options?: AskOptions,
  ): AskHandle<Output<Reply>>;
  /**
   * Scatter-gather: sends all requests at once, and returns their replies in order. The requests may total 1 MiB.
   * Every replay must pass the same keys in the same order.
   *
   * @throws {AskFailed} once all requests have ended, if any has no reply. Its `results` include the other replies.
   */
  askAll<Data extends Schema, Reply extends Schema>(
    name: string,
    service: ServiceRef,
    type: EventType<Data, Reply>,
    data: Iterable<Input<Data>>,
    options?: AskOptions,
  ): AskHandle<Output<Reply>[]>;
  /** Like `askAll`, but returns an `AskFailed` in place of each missing reply. */
  askAllSettled<Data extends Schema, Reply extends Schema>(
    name: string,
    service: ServiceRef,
    type: EventType<Data, Reply>,
    data: Iterable<Input<Data>>,
    options?: AskOptions,
  ): AskHandle<(Output<Reply> | AskFailed)[]>;

  /**
   * Waits for the first of up to 64 sleeps, receives and asks, and records the winner. If several are ready, the first
   * listed wins. Losers can be awaited again: a sleep keeps its deadline, a receive takes no signal, and an ask continues.
   *
   * ```ts
   * const quote = wf.ask("quote", pricing, Quote, order);
   * const first = await wf.select("outcome", { quote, deadline: wf.sleep("deadline", "1d") });
   * if (first.name === "deadline") await quote.cancel();
   * ```
   *
   * The branches may instead all be steps. The first success then wins, and the running losers are abandoned.
   *
   * @throws {StepFailed} if the winner has failed, or if all steps have.
   */
  select<Branches extends Record<string, Promise<unknown>>>(
    name: string,
    branches: Branches,
  ): Promise<Selected<Branches>>;
  /**
   * Waits for up to 64 steps, sleeps, receives and asks, and returns their values. The steps run first.
   *
   * @throws {StepFailed} once all branches have ended: a cancellation, or else the first listed failure.
   */
  join<Branches extends Promise<unknown>[]>(
    ...branches: Branches
  ): Promise<{ [Index in keyof Branches]: Awaited<Branches[Index]> }>;

  /**
   * Reads or changes the key's state, maps and timers, and records the result. The changes commit exactly once, at the
   * next wait or at the end. Until then a retry calls the function again, so keep I/O, time and randomness in steps.
   *
   * ```ts
   * const cents = await wf.once("price", (cx) => cx.state.cents);
   * ```
   *
   * It cannot contain steps or waits, or run concurrently with them. Its errors cannot be caught: they retry the event,
   * and `Fatal` pauses the key.
   */
  once<Result extends Schema>(
    name: string,
    call: (cx: OnceCx<State, Resources>) => NoInfer<Input<Result> | PromiseLike<Input<Result>>>,
    options: { result: Result },
  ): Promise<Output<Result>>;
  /** Without a schema, the result must be {@link AsJson | plain data}. */
  once<Returned>(
    name: string,
    call: (cx: OnceCx<State, Resources>) => Returned & NoInfer<IfEncodable<Awaited<Returned>>>,
  ): Promise<AsJson<Awaited<Returned>>>;

  /** Publishes an event exactly once, at the next wait or at the end. */
  emit<Data extends Schema>(
    name: string,
    type: EventType<Data>,
    data: Input<Data>,
    options?: EmitOptions,
  ): Promise<void>;

  /** Records the cluster's time. */
  now(name: string): Promise<Date>;
  /** Records a random number from 0 up to, but excluding, 1. */
  random(name: string): Promise<number>;
  /** Records a random UUID. */
  uuid(name: string): Promise<string>;
  /**
   * Guards a code change. It is `false` for runs that may have passed this point, and `true` for all others. Code without
   * this call leaves a run for which it was `true` to code that has it.
   *
   * ```ts
   * if (await wf.patched("cooling off")) await wf.sleep("cool off", "14d");
   * ```
   */
  patched(name: string): Promise<boolean>;
  /**
   * Replaces `patched` in the deploy that deletes the old branch. A run that needs that branch pauses. Remove this call
   * once no open run has taken the patch.
   */
  deprecatePatch(name: string): Promise<void>;

  /**
   * Restarts the function with new input and an empty journal, so that an endless loop stays cheap. The run keeps its
   * ID, key, callers and buffered signals. A journal holds at most 10,000 records and 64 MiB.
   *
   * After a `StepCancelled`, it ends the run as cancelled instead.
   * The promise never settles, so write `return wf.continueAsNew(next)`.
   */
  continueAsNew(data: Input<Start["data"]>): Promise<never>;
}

/** If the start type declares a `reply`, the function returns it. Otherwise its return value is ignored. */
export type WorkflowFunction<
  Start extends EventType,
  Receives extends EventType,
  State,
  Resources,
> = (
  data: DataOf<Start>,
  wf: Workflow<Start, Receives, State, Resources>,
) => PromiseLike<Start extends RequestType ? ReplyValue<Start["reply"]> : unknown>;

/** A workflow without its static types, which `Service` has checked. */
export interface Definition {
  readonly type: EventType;
  readonly options: WorkflowOptions;
  call(data: unknown, wf: object): unknown;
}

/** A service's workflows, by the name of their start type. */
export type Definitions = ReadonlyMap<string, Definition>;

export function receives(definition: Definition, type: string): boolean {
  return definition.options.receives?.some((signal) => signal.type === type) ?? false;
}
