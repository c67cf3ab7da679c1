// A service as it runs in this instance: it decides what to ask the node for, and tracks readiness.

import { Attempts } from "./attempts.js";
import type { Client } from "./client.js";
import type { Host } from "./delivery.js";
import { PlanError, RequestError, describe, isOutage } from "./errors.js";
import type { EventType } from "./event.js";
import type { Journal } from "./journal.js";
import type { Request } from "./link.js";
import type { Logger } from "./log.js";
import { Permits } from "./permits.js";
import { LEASE_EVENTS_MAX, type Plan, tickType } from "./plan.js";
import { type Grant, KEYED_PREFIX, type LeaseRequest } from "./protocol.js";
import type { ReadModels } from "./read-models.js";
import type { Registry } from "./registry.js";
import { Reporter } from "./reporter.js";
import type { RunHost } from "./run.js";
import type { StepProbe } from "./step-caller.js";
import { Stragglers } from "./stragglers.js";
import { type Subscriber, Subscription, WAIT_MS } from "./subscription.js";
import { Supervisor } from "./supervisor.js";
import { Alarm, endsWithin, monotonicMs, sleep } from "./time.js";
import type { Transport } from "./transport.js";
import type { Watchdog } from "./watchdog.js";

const LEASE_MS = 10_000;
const WAIT_MS_OF_LINK = { down: 0, "catching up": 100, up: WAIT_MS };
/** After this time without a response, a read model may have missed events. */
const CURRENT_FOR_MS = WAIT_MS + 2_000;
/** How often a service checks the resources and read models that it waits for. */
const POLL_MS = 20;
/** While there are attempts, the watchdog learns this often that the event loop runs. */
const PULSE_MS = 250;
/** How long a stop waits for the node to take back the grants that were on their way. */
const LAST_ANSWER_MS = 1_000;
/** Over plain HTTP, each read of a handler takes a connection, and a node has only so many for one client. */
const READS_MAX = 64;
/** How a node without a workflow engine refuses a plan with workflows. */
const NO_ENGINE =
  /a plan with a workflow needs a handler|unknown field .(workflow|skip_if_running|keep_for_ms|keep_failed_for_ms)\b/;

/** The parts that the services of one instance share. */
export interface Shared {
  readonly identity: LeaseRequest["client"];
  readonly client: Client;
  readonly transport: Transport;
  readonly registry: Registry;
  readonly watchdog: Watchdog;
  readonly readModels: ReadModels;
  readonly isRepeating: boolean;
  readonly probe: StepProbe | undefined;
  readonly onError: Host["onError"];
  readonly onOutcome: RunHost["onOutcome"];
  readonly draining: AbortSignal;
  onReady(): void;
}

export class Member implements RunHost, Subscriber {
  service: string;
  journal: Journal | undefined;
  drainDeadline = Infinity;
  readonly resources = {};
  readonly client: Client;
  readonly transport: Transport;
  readonly registry: Registry;
  readonly watchdog: Watchdog;
  readonly logger: Logger;
  readonly isRepeating: boolean;
  readonly supervisor: Supervisor;
  readonly stragglers: Stragglers;
  readonly subscription: Subscription;
  readonly attempts: Attempts = new Attempts(this);
  readonly reporter: Reporter = new Reporter(this, (response) => this.attempts.revoke(response));
  readonly probe: StepProbe | undefined;
  readonly onError: Host["onError"];
  readonly onOutcome: RunHost["onOutcome"];
  readonly #declared: ReturnType<Plan["seal"]>;
  readonly #reads = new Permits(READS_MAX);
  /** One timer serves all heartbeats and handlers. */
  readonly #alarm = new Alarm((now) => this.#tick(now));
  #link: "down" | "catching up" | "up" = "down";
  #instance: string | undefined;
  #hasSchemas = false;
  /** Whether the node's latest response has accepted the service, with its read model caught up. */
  #wasUp = false;
  #lastError: string | undefined;
  #clockOffsetMs = Date.now() - monotonicMs();
  #isOpening = true;
  #hasStopped = false;
  /** What the current subscription has told the node. */
  #requested = { takesEvents: false, isOpening: true, crashReason: "" };
  #onAnswer: (() => void) | undefined;
  /** Ends {@link run} with this error. */
  #fail: (error: unknown) => void = () => {};

  constructor(
    readonly plan: Plan,
    private readonly shared: Shared,
  ) {
    this.service = plan.name;
    this.client = shared.client;
    this.transport = shared.transport;
    this.registry = shared.registry;
    this.watchdog = shared.watchdog;
    this.logger = shared.transport.settings.logger;
    this.isRepeating = shared.isRepeating;
    this.probe = shared.probe;
    this.onError = shared.onError;
    this.onOutcome = shared.onOutcome;
    this.supervisor = new Supervisor(plan, this);
    this.stragglers = new Stragglers(plan.workers);
    this.subscription = new Subscription(shared.transport, plan.name, this);
    this.#declared = plan.seal();
    this.#followReadModel(false);
  }

  get isReady(): boolean {
    return this.#link === "up" && this.#hasSchemas;
  }

  get isConnected(): boolean {
    return this.#link !== "down";
  }

  /** Like {@link isReady}, but it ignores outages. */
  get isServing(): boolean {
    return this.#wasUp && this.#hasSchemas;
  }

  get hasAttempts(): boolean {
    return !this.attempts.isEmpty;
  }

  get isDraining(): boolean {
    return this.shared.draining.aborted;
  }

  now(): Date {
    return new Date(monotonicMs() + this.#clockOffsetMs);
  }

  hasTimer(name: string): boolean {
    return this.plan.timer(name) !== undefined;
  }

  handlerOfAnswers(type: string): object | undefined {
    return this.plan.answersTo(type);
  }

  read<T>(request: Request, timeoutMs: number): Promise<T> {
    return this.#reads.with(() => this.transport.send<T>(request, monotonicMs() + timeoutMs));
  }

  warn(text: string): void {
    this.transport.warn([text]);
  }

  offerSchema(type: EventType): void {
    void this.registry.offer(type);
  }

  wakeBy(time: number): void {
    this.#alarm.ringBy(time);
  }

  /** Works until the instance drains. Rejects if the service cannot go on. */
  async run(journal: Journal | undefined): Promise<void> {
    this.journal = journal;
    const { broadcast, from, handlers } = this.#declared;
    if (broadcast && from !== "latest") journal?.addReplay(this.service);
    for (const { topic, type = "*", schedule } of handlers) {
      const ownPrefix = type.startsWith(KEYED_PREFIX) ? KEYED_PREFIX : "tidings.timers.";
      if (schedule)
        journal?.addHandler(this.service, `tidings.schedules.${this.service}`, tickType(schedule));
      else journal?.addHandler(this.service, topic ?? ownPrefix + this.service, type);
    }
    const opened = this.supervisor.openResources().then(() => {
      this.#isOpening = false;
      this.#renewIfOutdated();
    });
    await Promise.race([
      new Promise((_, reject) => (this.#fail = reject)),
      Promise.all([opened.then(() => this.supervisor.runTasks()), this.#subscribe(opened)]),
    ]);
  }

  /** Releases unstarted events, and lets running handlers finish until the deadline. */
  async drain(deadline: number): Promise<void> {
    this.drainDeadline = deadline;
    this.attempts.releaseUnstarted();
    if (this.#requested.takesEvents) {
      this.subscription.renew();
      await endsWithin(LAST_ANSWER_MS, new Promise<void>((resolve) => (this.#onAnswer = resolve)));
    }
    await endsWithin(deadline - monotonicMs(), this.attempts.whenEmpty());
    this.#hasStopped = true;
    this.reporter.close();
    this.subscription.close();
    this.attempts.interruptAll("the process is stopping, and its drain timeout has expired");
  }

  /** Only gives a node the plan. Without a `sequence`, it cannot replace the subscription. */
  get joinRequest(): LeaseRequest {
    const client = this.shared.identity;
    return { client, plan: this.#declared, max_events: 0, wait_ms: 0, lease_ms: LEASE_MS };
  }

  leaseRequest(): LeaseRequest {
    const { crashReason } = this.supervisor;
    const isBehind = this.#link === "up" && this.shared.readModels.areBehind;
    this.#requested = { takesEvents: this.#asksForEvents, isOpening: this.#isOpening, crashReason };
    const waitMs = this.#isOpening
      ? WAIT_MS
      : WAIT_MS_OF_LINK[isBehind ? "catching up" : this.#link];
    return {
      ...this.joinRequest,
      max_events: this.#requested.takesEvents ? LEASE_EVENTS_MAX : 0,
      wait_ms: this.#onAnswer ? 0 : waitMs,
      holding: this.attempts.tokens,
      crash: crashReason ? { reason: crashReason, is_down: this.#isOpening } : undefined,
    };
  }

  onGrant(grant: Grant, since: number): void {
    const now = monotonicMs();
    this.#endLastWait();
    this.wakeBy(now + PULSE_MS);
    if (this.#isOpening) return;
    // A late grant may have lain unread while this process was suspended or blocked.
    this.#followReadModel(now - since < CURRENT_FOR_MS && !grant.is_catching_up);
    if (!this.isDraining) this.#noteAnswer(grant);
    this.attempts.revoke(grant);
    if (grant.events.length > 0) {
      this.watchdog.pulse(now);
      this.attempts.accept(grant, since, this.#takesEvents);
    }
    this.#renewIfOutdated();
  }

  onAlive(since: number): void {
    if (!this.#declared.broadcast || this.#link !== "up") return;
    // After a silence, only a new subscription reveals whether events are waiting.
    if (this.shared.readModels.isBehind(this.plan.name)) this.subscription.renew();
    else this.#followReadModel(monotonicMs() - since < CURRENT_FOR_MS);
  }

  /** Throws if the cluster has never accepted the plan. A secret or a permission may still arrive. */
  onFailure(error: unknown): void {
    this.#endLastWait();
    this.#link = "down";
    this.#followReadModel(false);
    if (!(error instanceof RequestError)) throw error;
    this.#wasUp &&= isOutage(error);
    if (this.#isOpening || this.isDraining) return;
    const isRefused = error.code !== undefined && error.retry === "never" && !error.isTransient;
    const reason = this.#explained(error);
    if (isRefused && error.status !== 401 && error.status !== 403 && !this.#instance) throw reason;
    const kind = error.code ?? String(error.status);
    if (kind !== this.#lastError) {
      this.logger.warn(
        { service: this.service, error: describe(reason) },
        "cannot get events; trying again",
      );
    }
    this.#lastError = kind;
  }

  #explained(cause: RequestError): Error {
    if (!NO_ENGINE.test(cause.message)) return cause;
    const text = "the node is too old to run this library's workflows; upgrade the nodes first";
    return new PlanError(`service ${this.service}: ${text}`, { cause });
  }

  /** Joins once the service can take events, or can show operators why a resource does not open. */
  async #subscribe(opened: Promise<void>): Promise<void> {
    const { supervisor } = this;
    await endsWithin(POLL_MS, opened);
    while (!this.isDraining && !this.#takesEvents && !supervisor.crashReason) await sleep(POLL_MS);
    try {
      if (!this.isDraining) await this.subscription.run();
    } finally {
      this.#requested.takesEvents = false;
    }
  }

  get #takesEvents(): boolean {
    return !this.#isOpening && !this.isDraining && !this.#awaitsReadModel;
  }

  /** Until then, a node may yet reject a handler's schema. */
  get #asksForEvents(): boolean {
    return this.#takesEvents && this.#hasSchemas;
  }

  get #awaitsReadModel(): boolean {
    return !this.#declared.broadcast && this.shared.readModels.areBehind;
  }

  #renewIfOutdated(): void {
    const { takesEvents, isOpening, crashReason } = this.#requested;
    const isCurrent =
      takesEvents === this.#asksForEvents &&
      isOpening === this.#isOpening &&
      crashReason === this.supervisor.crashReason;
    if (!isCurrent) this.subscription.renew();
    if (this.#awaitsReadModel) this.wakeBy(monotonicMs() + POLL_MS);
  }

  #endLastWait(): void {
    this.#onAnswer?.();
    this.#onAnswer = undefined;
  }

  #followReadModel(isCurrent: boolean): void {
    if (!this.#declared.broadcast) return;
    const { readModels } = this.shared;
    if (isCurrent) readModels.setCurrent(this.plan.name, monotonicMs() + CURRENT_FOR_MS);
    else readModels.setBehind(this.plan.name);
  }

  #noteAnswer({ service, instance, now_ms, is_catching_up }: Grant): void {
    const wasReady = this.isReady;
    this.service = service;
    this.#clockOffsetMs = now_ms - monotonicMs();
    if (this.#link === "down" || instance !== this.#instance) {
      this.logger.info({ service, instance }, "the service has joined");
      this.attempts.repeatOverdue();
    }
    if (!this.#instance) this.#registerSchemas().catch(this.#fail);
    this.#instance = instance;
    this.#lastError = undefined;
    this.#link = is_catching_up ? "catching up" : "up";
    this.#wasUp = !is_catching_up;
    if (!wasReady) this.shared.onReady();
  }

  async #registerSchemas(): Promise<void> {
    const { draining } = this.shared;
    for (const type of this.plan.types) {
      while (!(await this.registry.register(type, this.service, draining)))
        await sleep(WAIT_MS, draining);
    }
    this.#hasSchemas = true;
    this.#renewIfOutdated();
    this.shared.onReady();
  }

  #tick(now: number): void {
    if (this.#hasStopped) return;
    // An idle service's ticks must not keep the thread awake.
    if (this.hasAttempts) this.watchdog.pulse(now);
    this.attempts.tick(now);
    this.#renewIfOutdated();
    this.wakeBy(Math.max(now + PULSE_MS, this.hasAttempts ? now : this.subscription.reportBy));
  }
}
