// The plan of a service: it finds the handler of an event, and describes the service to the node.

import type { GivenUp, ServiceCx } from "./cx.js";
import type { Delivery } from "./delivery.js";
import { PlanError } from "./errors.js";
import type { EventType, RequestType } from "./event.js";
import { type KeyBy, keyOfCopy } from "./key-by.js";
import type { Limit, Policy, Retry, StatelessOptions, TaskOptions } from "./options.js";
import type { Postgres } from "./postgres.js";
import {
  ANSWERS_PREFIX,
  type HandlerRules,
  KEYED_PREFIX,
  type LeasedEvent,
  TIMER_TYPE,
  type TimerData,
  isReserved,
} from "./protocol.js";
import type { StateCodec } from "./state.js";
import { millis, optionalMillis } from "./time.js";
import { handleForWorkflow } from "./workflow/activation.js";
import type { Definition, WorkflowOptions } from "./workflow/types.js";

const WORKERS_DEFAULT = 8;
const WORKERS_MAX = 1_024;
const BATCH_SIZE_DEFAULT = 64;
export const LEASE_EVENTS_MAX = 256;
export const ANY_TIMER = "*";

/** The part that an event plays in workflows. A run's timers and answers `wake` it. */
type WorkflowRole = "start" | "signal" | "wake";

/** A handler without its types, which `Service` has checked. */
export interface Handler {
  /** Absent for timers, ticks, answers and catch-alls, whose data is not validated. */
  type?: EventType;
  /** For a handler of answers: the types of its requests, by name. */
  requests?: ReadonlyMap<string, RequestType>;
  isBatch?: true;
  schedule?: Schedule;
  /** Set if it belongs to workflows. */
  role?: WorkflowRole;
  /** `keyBy` takes two handlers: one asks the node to copy the `original` to its new key, and one handles the `copy`. */
  keyed?: "original" | "copy";
  policy: Policy;
  timeoutMs: number;
  handle(data: unknown, cx: Delivery): unknown;
  onDeadLetter?: ((data: unknown, givenUp: GivenUp, cx: Delivery) => unknown) | undefined;
}

export type Schedule = NonNullable<HandlerRules["schedule"]>;

export const tickType = ({ name }: Schedule) => `tidings.tick.${name}.v1`;

export type NewHandler = Omit<Handler, "timeoutMs">;
export type Hook = (cx: Delivery, next: () => Promise<void>) => unknown;

export interface Resource {
  name: string;
  open(cx: ServiceCx): unknown;
  close: ((value: unknown) => unknown) | undefined;
}

export interface Task extends TaskOptions {
  name: string;
  run(cx: ServiceCx): unknown;
}

export class Plan {
  longestTimeoutMs = 0;
  readonly workers: number;
  readonly batchSize: number;
  readonly hooks: Hook[] = [];
  readonly resources: Resource[] = [];
  readonly tasks: Task[] = [];
  /** By type, and then by topic or pattern. */
  readonly #typed = new Map<string, Map<string, Handler>>();
  /** By topic or pattern. */
  readonly #catchAlls = new Map<string, Handler>();
  readonly #timers = new Map<string, Handler>();
  /** By each type of their requests. */
  readonly #answers = new Map<string, Handler>();
  /** The handlers of keyed copies, by the type of those copies. */
  readonly #copies = new Map<string, Handler>();
  /** By the type of their ticks. */
  readonly #schedules = new Map<string, Handler>();
  /** By the name of their start type. */
  readonly #workflows = new Map<string, Definition>();
  #wakeHandler: Handler | undefined;
  #hasStarted = false;

  constructor(
    readonly name: string,
    readonly options: StatelessOptions,
    readonly state: StateCodec | undefined,
    readonly database: Postgres | undefined,
  ) {
    if (database && !database.adapter) throw this.#error("write database: postgres(pool)");
    if (database && state) throw this.#error("a database and keyed state cannot commit together");
    if (database && options.broadcast)
      throw this.#error("it cannot broadcast, because each event changes its database once");
    this.workers = this.#checkedCount("workers", options.workers ?? WORKERS_DEFAULT, WORKERS_MAX);
    this.batchSize = this.#checkedCount(
      "batch.size",
      options.batch?.size ?? BATCH_SIZE_DEFAULT,
      LEASE_EVENTS_MAX,
    );
  }

  /** Whether the node keeps a row for each key. */
  get isStateful(): boolean {
    return this.state !== undefined || this.#workflows.size > 0;
  }

  get types(): EventType[] {
    const handlers = [...this.#typed.values()].flatMap((topics) => [...topics.values()]);
    return handlers.flatMap((handler) => handler.type ?? []);
  }

  addTyped(type: EventType, handler: NewHandler): void {
    if (this.options.ignore?.includes(type.type))
      throw this.#error(`${type.type} is both handled and ignored`);
    if (handler.isBatch && this.state) throw this.#error("a stateful service cannot take batches");
    const topics = this.#typed.get(type.type) ?? new Map<string, Handler>();
    this.#add(topics, type.topic, { ...handler, type });
    this.#typed.set(type.type, topics);
  }

  addKeyed(type: EventType, keyBy: KeyBy<unknown>, handler: NewHandler): void {
    const copyType = KEYED_PREFIX + type.type;
    if (!this.state) throw this.#error("only a stateful service can use keyBy");
    if (type.reply)
      throw this.#error(
        `${type.type} declares a reply, which a handler with keyBy cannot give; handle it withoutReply()`,
      );
    if (this.#copies.has(copyType)) throw this.#error(`${type.type} has two handlers with keyBy`);
    this.addTyped(type, {
      ...handler,
      keyed: "original",
      handle: (data, cx) => (cx.effects.copy_to_key = keyOfCopy(keyBy, data)),
    });
    this.#copies.set(copyType, this.#complete({ ...handler, type, keyed: "copy" }));
  }

  addCatchAll(pattern: string, handler: NewHandler): void {
    this.#add(this.#catchAlls, pattern, handler);
  }

  addTimer(name: string, handler: NewHandler): void {
    if (!this.state) throw this.#error("only a stateful service has timers");
    if (isReserved(name))
      throw this.#error(
        `the timer name "${name}" is reserved for workflows; choose one without the prefix "tidings."`,
      );
    this.#add(this.#timers, name, handler);
  }

  addAnswers(types: readonly RequestType[], handler: NewHandler): void {
    if (!this.state) throw this.#error("only a stateful service can ask and receive answers");
    if (types.length === 0) throw this.#error("onAnswers needs a request type");
    const requests = new Map(types.map((type) => [type.type, type]));
    for (const { type, reply } of types) {
      if (!reply) throw this.#error(`${type} declares no reply, so it has no answers`);
      this.#checkNew(this.#answers.has(type), `the answer to ${type}`);
    }
    const completed = this.#complete({ ...handler, requests });
    for (const type of requests.keys()) this.#answers.set(type, completed);
  }

  addSchedule(schedule: Schedule, handler: NewHandler): void {
    this.#add(this.#schedules, tickType(schedule), { ...handler, schedule });
  }

  addWorkflow(workflow: Definition): void {
    const { type, options } = workflow;
    this.#checkNew(this.#workflows.has(type.type), type.type);
    if (this.options.broadcast)
      throw this.#error(
        "a broadcast service has no keyed state for workflow runs; move the workflow to its own service",
      );
    if (this.database)
      throw this.#error(
        "a service with a database has no keyed state for workflow runs; move the workflow to its own service, and let it ask this one or query in a step",
      );
    const keyless = [type, ...(options.receives ?? [])].find(({ key }) => !key);
    if (keyless)
      throw this.#error(
        `${keyless.type} has no key, so it cannot find its workflow run; give the type a key`,
      );
    this.#workflows.set(type.type, workflow);
  }

  timer(name: string): Handler | undefined {
    return this.#timers.get(name) ?? this.#timers.get(ANY_TIMER);
  }

  answersTo(type: string): Handler | undefined {
    return this.#answers.get(type);
  }

  /** Chooses as the node does: the first handler of the type whose topic matches, or else the first catch-all. */
  handlerOf({ topic, type, data, activation }: LeasedEvent): Handler | undefined {
    // Any publisher can give an event the type of timers or answers, but none can publish to their topic.
    if (topic.startsWith("tidings.timers.")) {
      // An early signal that has expired is redriven in this topic.
      if (!isReserved(type))
        return [...(this.#typed.get(type)?.values() ?? [])].find(({ role }) => role);
      if (activation) return this.#wakeHandler;
      return type.startsWith(ANSWERS_PREFIX)
        ? this.answersTo(type.slice(ANSWERS_PREFIX.length))
        : this.timer((data as TimerData).name);
    }
    if (topic.startsWith(KEYED_PREFIX)) return this.#copies.get(type);
    if (topic.startsWith("tidings.schedules.")) return this.#schedules.get(type);
    return firstMatch(this.#typed.get(type), topic) ?? firstMatch(this.#catchAlls, topic);
  }

  /** The `plan` of a lease request. No handler can be added afterwards. */
  seal() {
    if (this.#workflows.size > 0 && !this.#wakeHandler) this.#addWorkflowHandlers();
    if (this.#typed.size + this.#catchAlls.size + this.#schedules.size === 0)
      throw this.#error("it has no event handler");
    this.#hasStarted = true;
    const {
      from,
      ignore,
      broadcast,
      propagate,
      limit,
      limitPerKeyPrefix: tenants,
      batch,
    } = this.options;
    const handlers: HandlerRules[] = [
      ...[...this.#typed].flatMap(([type, topics]) =>
        [...topics]
          // The node adds the handlers for signals.
          .filter(([, { role }]) => role !== "signal")
          .map(([topic, handler]) => ({ topic, type, ...this.#rulesOf(handler) })),
      ),
      ...[...this.#catchAlls].map(([topic, handler]) => ({ topic, ...this.#rulesOf(handler) })),
      ...[...this.#schedules.values()].map((handler) => ({
        schedule: handler.schedule,
        ...this.#rulesOf(handler),
      })),
      ...this.#timerRules(),
      ...[...this.#copies].map(([type, handler]) => ({ type, ...this.#rulesOf(handler) })),
      ...[...this.#answers].map(([type, handler]) => ({
        type: ANSWERS_PREFIX + type,
        ...this.#rulesOf(handler),
      })),
    ];
    return {
      workers: this.workers,
      handlers,
      from,
      ignore: ignore?.slice(),
      broadcast,
      propagate: propagate?.slice(),
      limit: limit && limitJson(limit),
      limit_per_key_prefix: tenants && { separator: tenants.separator, ...limitJson(tenants) },
      batch: batch && { size: batch.size, wait_ms: millis(batch.wait ?? 0) },
      state_version: this.isStateful ? (this.state?.version ?? 1) : undefined,
    };
  }

  #addWorkflowHandlers(): void {
    const ordinary = [...this.#typed.values()].flatMap((topics) => [...topics.values()]);
    if (this.options.batch || ordinary.some(({ isBatch }) => isBatch))
      throw this.#error(
        "a service with batch handlers has no keyed state for workflow runs; move the workflow to its own service",
      );
    const all = Array.from(this.#workflows.values(), ({ options }) => options);
    // Signals, timers and answers can wake any of the workflows. The node ensures that those share one `retry`.
    const timeout = Math.max(...all.map((options) => this.#timeoutMs(options)));
    const shared: Policy = { ...all[0], timeout, cancellable: false };
    const handlerFor = (role: WorkflowRole, policy: Policy): NewHandler => ({
      role,
      policy: { ...policy, onMaxAttempts: "pause_key" },
      handle: (_, cx) => handleForWorkflow(this.#workflows, cx),
    });
    const add = (type: EventType, role: WorkflowRole, policy: Policy) => {
      const other = firstMatch(this.#typed.get(type.type), type.topic);
      if (!other) return this.addTyped(type, handlerFor(role, policy));
      if (role !== "signal" || other.role !== "signal")
        throw this.#error(
          `${type.type} is a workflow's ${role}, so it cannot have another handler; use a separate event type or service`,
        );
    };
    for (const { type, options } of this.#workflows.values()) {
      add(type, "start", {
        ...options,
        cancellable: options.cancellable ?? this.options.cancellable ?? true,
      });
      // A workflow that receives its own start type needs no second handler for it.
      for (const signal of options.receives ?? [])
        if (signal.type !== type.type || signal.topic !== type.topic) add(signal, "signal", shared);
    }
    this.#wakeHandler = this.#complete(handlerFor("wake", shared));
  }

  /** For the node, all timers are one event type. */
  #timerRules(): HandlerRules[] {
    const timers = [...this.#timers.values()];
    const on_dead_letter = timers.some((timer) => timer.onDeadLetter);
    const rules = timers.map((timer) => ({
      type: TIMER_TYPE,
      ...this.#rulesOf(timer),
      on_dead_letter,
    }));
    if (new Set(rules.map((rule) => JSON.stringify(rule))).size > 1) {
      throw this.#error(
        "all its timers need the same retry, waitLimit, onMaxAttempts, priority and cancellable",
      );
    }
    return rules.slice(0, 1);
  }

  #rulesOf({ type, role, policy, isBatch, onDeadLetter }: Handler): HandlerRules {
    const workflow = role === "start" ? this.#workflows.get(type!.type) : undefined;
    const { retry, waitLimit, onMaxAttempts, priority, cancellable } = {
      ...this.options,
      ...policy,
    };
    return {
      retry: retry && retryJson({ ...this.options.retry, ...retry }),
      wait_limit_ms: optionalMillis(waitLimit),
      on_max_attempts: onMaxAttempts,
      on_dead_letter: onDeadLetter && true,
      batch: isBatch,
      priority,
      cancellable: cancellable || undefined,
      workflow: workflow && workflowJson(workflow.options),
    };
  }

  #add(handlers: Map<string, Handler>, name: string, handler: NewHandler): void {
    const subject = handler.type ? `${handler.type.type} in ${name}` : name;
    this.#checkNew(handlers.has(name), subject);
    if (handlers !== this.#timers && firstMatch(handlers, name)) {
      throw this.#error(
        `the handler for ${subject} would never run; add it before the wider pattern`,
      );
    }
    handlers.set(name, this.#complete(handler));
  }

  #checkNew(isKnown: boolean, subject: string): void {
    if (this.#hasStarted)
      throw this.#error(`the handler for ${subject} was added after the service started`);
    if (isKnown) throw this.#error(`${subject} has two handlers`);
  }

  #complete(handler: NewHandler): Handler {
    if ("keyBy" in handler.policy)
      throw this.#error(
        "only `on` takes keyBy; workflows, batches, catch-alls, timers, answers and schedules keep their keys",
      );
    const timeoutMs = this.#timeoutMs(handler.policy);
    this.longestTimeoutMs = Math.max(this.longestTimeoutMs, timeoutMs);
    return { ...handler, timeoutMs };
  }

  #timeoutMs({ timeout }: Policy): number {
    return millis(timeout ?? this.options.timeout ?? "30s");
  }

  #checkedCount(name: string, count: number, max: number): number {
    if (Number.isInteger(count) && count >= 1 && count <= max) return count;
    throw this.#error(`${name} is ${count}; choose 1 to ${max}`);
  }

  #error(reason: string): PlanError {
    return new PlanError(`service ${this.name}: ${reason}`);
  }
}

function firstMatch(
  handlers: Map<string, Handler> | undefined,
  topic: string,
): Handler | undefined {
  for (const [pattern, handler] of handlers ?? []) {
    if (pattern.endsWith("*") ? topic.startsWith(pattern.slice(0, -1)) : topic === pattern)
      return handler;
  }
  return undefined;
}

/** A default delay gives way to a chosen one, so that `first` never exceeds `last` by default. */
function retryJson({ first, last, attempts }: Retry) {
  const first_ms = optionalMillis(first) ?? Math.min(100, optionalMillis(last) ?? Infinity);
  return { first_ms, last_ms: optionalMillis(last) ?? Math.max(first_ms, 30_000), attempts };
}

function workflowJson({ receives = [], ifRunning, keepFor, keepFailedFor }: WorkflowOptions) {
  return {
    receives: receives.map(({ topic, type }) => ({ topic, type })),
    skip_if_running: ifRunning === "skip" || undefined,
    keep_for_ms: optionalMillis(keepFor),
    keep_failed_for_ms: optionalMillis(keepFailedFor),
  };
}

function limitJson({ concurrency, perSecond, perMinute, perHour }: Limit) {
  return { concurrency, per_second: perSecond, per_minute: perMinute, per_hour: perHour };
}
