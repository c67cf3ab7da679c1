// The typed builder of a service.

import type { Answers } from "./answers.js";
import type {
  BatchCx,
  Cx,
  GivenUp,
  HasDb,
  HookCx,
  Item,
  ReactionCx,
  ServiceCx,
  StateCx,
  Tick,
  Timer,
} from "./cx.js";
import { PlanError } from "./errors.js";
import type { EventType, ReplyValue, RequestType } from "./event.js";
import type { KeyBy } from "./key-by.js";
import type { Policy, ServiceOptions, StatelessOptions, TaskOptions } from "./options.js";
import { type Hook, type NewHandler, Plan, type Resource, type Task } from "./plan.js";
import type { Postgres } from "./postgres.js";
import type { TickData, TimerData } from "./protocol.js";
import type { Output, Schema } from "./schema.js";
import { StateCodec, type StateOptions } from "./state.js";
import type { HasTicket, Ticket } from "./ticket.js";
import type { Definition, WorkflowFunction, WorkflowOptions } from "./workflow/types.js";

type Awaitable<T> = T | PromiseLike<T>;
type Without<Names extends string> = { [Name in Names]?: never };
type IfStateful<State, Then, Else> = [State] extends [never] ? Else : Then;
type WithDb<Context, Db> = [Db] extends [never] ? Context : Context & HasDb<Db>;
type CxOf<State, Resources, Db> = IfStateful<
  State,
  StateCx<State, Resources>,
  WithDb<Cx<Resources>, Db>
>;

/** A request handler must reply on every code path, either directly or with a ticket. */
type EventHandler<Data, Reply, Context> = Reply extends Schema
  ? (
      data: Data,
      cx: Context & HasTicket<ReplyValue<Reply>>,
    ) => Awaitable<ReplyValue<Reply> | Ticket<ReplyValue<Reply>>>
  : (data: Data, cx: Context) => unknown;

type BatchHandler<Data, Reply, Context> = Reply extends Schema
  ? (
      items: Item<Data, ReplyValue<Reply>>[],
      cx: Context,
    ) => Awaitable<readonly (ReplyValue<Reply> | Ticket<ReplyValue<Reply>>)[]>
  : (items: Item<Data>[], cx: Context) => unknown;

export interface HandlerOptions<Data, Resources = {}, Db = never> extends Policy {
  /**
   * Runs right before an event is dead-lettered, unless the event cannot be decoded. Its emitted events and its replies
   * to tickets are stored with the dead letter. If it fails, only the dead letter is stored. It cannot access state or
   * run steps.
   */
  onDeadLetter?: (data: Data, givenUp: GivenUp, cx: WithDb<ReactionCx<Resources>, Db>) => unknown;
}

interface KeyByOption<Data, Reply, State> {
  /**
   * Handles each event under another key than its own, such as a sale under its buyer. Each event counts exactly once,
   * and needs no key of its own. Return `undefined` to skip one. Only events with the same original key stay in order.
   */
  keyBy?: IfStateful<
    State,
    Reply extends Schema ? "a handler with keyBy cannot reply" : KeyBy<Data>,
    "only a stateful service can use keyBy"
  >;
}

export interface CronOptions<Resources = {}, Db = never> extends HandlerOptions<
  Tick,
  Resources,
  Db
> {
  /** An IANA time zone, such as `Europe/Berlin`. Default: `UTC`. */
  zone?: string;
}

/** A service with any state and resources. */
export interface AnyService {
  readonly name: string;
  readonly plan: Plan;
}

/** A named set of handlers. Created by {@link service}. `State` and `Db` are `never` if it has none. */
export class Service<State = never, Resources = {}, Db = never> implements AnyService {
  readonly name: string;
  /** For the library's own use. */
  readonly stateCodec: IfStateful<State, StateCodec<State>, undefined>;

  constructor(
    /** For the library's own use. */
    readonly plan: Plan,
  ) {
    this.name = plan.name;
    this.stateCodec = plan.state as typeof this.stateCodec;
  }

  /**
   * Adds a handler for an event type. Returning acknowledges the event, and throwing retries it; see `Fatal`, `Skip`
   * and `RetryIn`. If the type declares a `reply`, the handler must return that reply, or the ticket from `cx.ticket`
   * to reply later. A service that only observes a request handles `type.withoutReply()`.
   *
   * Events with the same key are handled in order, one at a time, and at least once.
   */
  on<Data extends Schema, Reply extends Schema | undefined>(
    type: EventType<Data, Reply>,
    handler: NoInfer<EventHandler<Output<Data>, Reply, CxOf<State, Resources, Db>>>,
    options: HandlerOptions<Output<Data>, Resources, Db> &
      NoInfer<KeyByOption<Output<Data>, Reply, State>> = {},
  ): this {
    const { keyBy, ...policy } = options;
    if (keyBy) this.plan.addKeyed(type, keyBy as KeyBy<unknown>, untyped(handler, policy));
    else this.plan.addTyped(type, untyped(handler, policy));
    return this;
  }

  /**
   * Adds a workflow: one function that can sleep, receive signals and ask other services, for seconds or months. While
   * it waits it holds no worker, and its key handles other events. See `Workflow` for the rules.
   *
   * ```ts
   * service("approval").workflow(Claim, { receives: [Decide] }, async (claim, wf) => {
   *   await wf.step("mail", () => sendMail(claim));
   *   const decision = await wf.receive("decision", Decide, { timeout: "3d" });
   *   return decision?.data.approved ?? false;
   * });
   * ```
   *
   * Each event of this type starts a run, and a key has one open run at a time. A start with the same ID shares the
   * first run's result, until a day after it ends. Returning completes the run, and `Fatal` fails it. A `StepFailed`
   * pauses the key, or fails the run if it is rethrown after a compensation. Other errors are retried.
   *
   * The service does not need `state`, but it cannot have `broadcast`, a `database` or batch handlers.
   */
  workflow<Start extends EventType, Receives extends EventType = never>(
    type: Start,
    options: WorkflowOptions<Receives>,
    call: NoInfer<WorkflowFunction<Start, Receives, State, Resources>>,
  ): this;
  /** Adds a workflow without signals, with the service's options. */
  workflow<Start extends EventType>(
    type: Start,
    call: NoInfer<WorkflowFunction<Start, never, State, Resources>>,
  ): this;
  workflow(type: EventType, ...rest: unknown[]): this {
    if (typeof rest.at(-1) !== "function")
      throw new PlanError(
        `service ${this.name}: the function must be the last argument to workflow`,
      );
    this.plan.addWorkflow({ type, options: rest.at(-2) ?? {}, call: rest.at(-1) } as Definition);
    return this;
  }

  /**
   * Adds a handler that takes several events at once, for sinks that commit once per batch. If it throws, each event is
   * retried individually; `Fatal` and `Skip` apply only to a batch of one. `item.fail` fails one event. With a
   * database, that rolls the transaction back, and the handler is called again without the event.
   *
   * If the type declares a `reply`, the handler returns a reply or a ticket for each item, in order. It may omit all
   * the items that it failed.
   */
  onBatch<Data extends Schema, Reply extends Schema | undefined>(
    type: EventType<Data, Reply>,
    handler: IfStateful<
      State,
      "a stateful service cannot take batches",
      NoInfer<BatchHandler<Output<Data>, Reply, WithDb<BatchCx<Resources>, Db>>>
    >,
    options: HandlerOptions<Output<Data>, Resources, Db> = {},
  ): this {
    this.plan.addTyped(type, { ...untyped(handler, options), isBatch: true });
    return this;
  }

  /**
   * Adds a catch-all handler for events that no other handler matches. `topics` is a topic name, or a pattern such as
   * `orders.*` or `*`, which also matches topics created later. The data is JSON, or a `Buffer` if the payload is not
   * valid JSON or has a different content type. `cx.payload` always holds the raw bytes.
   */
  onAny(
    topics: string,
    handler: (data: unknown, cx: CxOf<State, Resources, Db>) => unknown,
    options: HandlerOptions<unknown, Resources, Db> = {},
  ): this {
    this.plan.addCatchAll(topics, untyped(handler, options));
    return this;
  }

  /**
   * Adds a handler for the timers with this name, or with `*`, for all other timers. A service's timers must agree on
   * `retry`, `waitLimit`, `onMaxAttempts`, `priority` and `cancellable`.
   */
  onTimer(
    name: string,
    handler: IfStateful<
      State,
      (cx: StateCx<State, Resources>, timer: Timer) => unknown,
      "only a stateful service has timers"
    >,
    options: HandlerOptions<Timer, Resources> = {},
  ): this {
    const { onDeadLetter } = untyped(handler, options);
    this.plan.addTimer(name, {
      policy: options,
      handle: (data, cx) => (handler as (cx: unknown, timer: Timer) => unknown)(cx, timerOf(data)),
      onDeadLetter:
        onDeadLetter && ((data, givenUp, cx) => onDeadLetter(timerOf(data), givenUp, cx)),
    });
    return this;
  }

  /**
   * Adds a handler for the answers to asks with these request types. It runs once per ask, on the key that asked, and
   * again for late answers. Each request type can have only one such handler.
   *
   * ```ts
   * orders.onAnswers(Reserve, async (answers, cx) => {
   *   for (const { request, reply } of await answers.all()) if (reply) cx.state.skus.push(request.sku);
   * });
   * ```
   */
  onAnswers<R extends RequestType>(
    types: R | readonly R[],
    handler: NoInfer<
      IfStateful<
        State,
        (answers: Answers<R>, cx: StateCx<State, Resources>) => unknown,
        "only a stateful service gets answers"
      >
    >,
    options: NoInfer<HandlerOptions<Answers<R>, Resources>> = {},
  ): this {
    this.plan.addAnswers([types].flat() as RequestType[], untyped(handler, options));
    return this;
  }

  /**
   * Declares a cron schedule, and adds a handler for its ticks.
   *
   * ```ts
   * catalog.cron("nightly", "0 2 * * *", { zone: "Europe/Berlin" }, (tick) => writeReport(tick.due));
   * ```
   *
   * `name` may contain a-z, 0-9, `_` and `-`. `expression` has the fields minute, hour, day, month and weekday. An
   * invalid value prevents the service from starting.
   *
   * Each tick goes to one process, and restarts do not affect the schedule. A tick waits until the previous one is
   * handled, and missed ticks are coalesced into one.
   */
  cron(
    name: string,
    expression: string,
    options: CronOptions<Resources, Db>,
    handler: (tick: Tick, cx: CxOf<State, Resources, Db>) => unknown,
  ): this;
  /** Declares a cron schedule in UTC, with the service's options. */
  cron(
    name: string,
    expression: string,
    handler: (tick: Tick, cx: CxOf<State, Resources, Db>) => unknown,
  ): this;
  cron(name: string, expression: string, ...rest: unknown[]): this {
    if (typeof rest.at(-1) !== "function") {
      throw new PlanError(`service ${this.name}: the handler must be the last argument to cron`);
    }
    const options = (rest.at(-2) ?? {}) as CronOptions;
    const { handle, onDeadLetter } = untyped(rest.at(-1), options);
    this.plan.addSchedule(
      { name, cron: expression, zone: options.zone },
      {
        policy: options,
        handle: (data, cx) => handle(tickOf(data), cx),
        onDeadLetter:
          onDeadLetter && ((data, givenUp, cx) => onDeadLetter(tickOf(data), givenUp, cx)),
      },
    );
    return this;
  }

  /**
   * Runs a hook around each handler call, for metrics and error reporting. It must await `next()`, and its
   * own result counts: if it catches the handler's error, the event is acknowledged. The first hook is outermost.
   *
   * If a step suspends the attempt, `next()` rejects so that the hook can clean up, and the hook's result is ignored.
   * For workflows, it wraps each event that wakes a run, and each start or signal that the node keeps for later.
   * Catching their errors changes nothing.
   */
  around(
    hook: (cx: WithDb<HookCx<Resources>, Db>, next: () => Promise<void>) => PromiseLike<unknown>,
  ): this {
    this.plan.hooks.push(hook as unknown as Hook);
    return this;
  }

  /**
   * Opens a value, such as a connection pool, before the service takes events. Handlers find it in
   * `cx.resources[name]`. While `open` fails, it is retried with a delay that doubles up to 10 s.
   *
   * After the last handler, resources are closed in reverse order: by `close`, or else as `await using` would.
   */
  resource<Name extends string, Value>(
    name: Name,
    open: (cx: ServiceCx<Resources>) => Awaitable<Value>,
    close?: (value: Value) => unknown,
  ): Service<State, Resources & Record<Name, Value>, Db> {
    this.plan.resources.push({ name, open, close } as Resource);
    return this as unknown as Service<State, Resources & Record<Name, Value>, Db>;
  }

  /**
   * Runs a background task alongside the handlers, such as a poller. It restarts with a delay that doubles up to 10 s,
   * and must end when `cx.signal` is aborted.
   */
  task(
    name: string,
    run: (cx: ServiceCx<Resources>) => PromiseLike<unknown>,
    options: TaskOptions = {},
  ): this {
    this.plan.tasks.push({ name, run, ...options } as Task);
    return this;
  }
}

/**
 * Declares a service. All instances with the same `name` share its events. With `state` and `initial`, it keeps per-key
 * state, which each event changes exactly once. With `database`, each event changes your own tables exactly once; see
 * `postgres`.
 *
 * ```ts
 * const welcome = service("welcome").on(SignedUp, (user) => sendMail(user.email));
 *
 * const views = service("views", { state: z.int(), initial: () => 0 }).on(Viewed, (_, cx) => {
 *   cx.state += 1;
 * });
 * ```
 */
export function service<S extends Schema = never, Db = never>(
  name: string,
  options:
    | (ServiceOptions & StateOptions<S> & Without<"broadcast" | "batch" | "database">)
    | (StatelessOptions & { database?: Postgres<Db> } & Without<keyof StateOptions>) = {},
): Service<NoInfer<Output<S>>, {}, NoInfer<Db>> {
  if (!options.state !== !options.initial) {
    throw new PlanError(`service ${name}: state and initial must be given together`);
  }
  const codec = options.state && new StateCodec(options as StateOptions);
  return new Service(new Plan(name, options, codec, options.database));
}

function untyped(handle: unknown, options: Policy & { onDeadLetter?: unknown }): NewHandler {
  return { handle, policy: options, onDeadLetter: options.onDeadLetter } as NewHandler;
}

function tickOf(data: unknown): Tick {
  const { name, due, due_ms } = data as TickData;
  return { name, due: new Date(due_ms), dueLocal: due };
}

function timerOf(data: unknown): Timer {
  const { name, due_ms } = data as TimerData;
  return { name, due: new Date(due_ms) };
}
