// A service as it runs in this instance: it keeps one lease request waiting, and looks after its leases.

import type { Client } from "./client.js";
import type { Host } from "./delivery.js";
import { RequestError, describe } from "./errors.js";
import type { EventType } from "./event.js";
import type { Journal } from "./journal.js";
import { stringify } from "./json.js";
import { LeaseRequests } from "./lease-requests.js";
import { Lease, type LeaseHost } from "./lease.js";
import { PATIENCE_MS, type Request } from "./link.js";
import type { Logger } from "./log.js";
import { Permits } from "./permits.js";
import { LEASE_EVENTS_MAX, type Plan, tickType } from "./plan.js";
import { type LeaseResponse, type Notice, route } from "./protocol.js";
import type { ReadModels } from "./read-models.js";
import type { Registry } from "./registry.js";
import { type HeldEvents, Reservations } from "./reservations.js";
import type { StepProbe } from "./steps.js";
import { Stragglers } from "./stragglers.js";
import { Supervisor } from "./supervisor.js";
import { Alarm, endsWithin, monotonicMs, sleep } from "./time.js";
import type { Transport } from "./transport.js";
import type { Watchdog } from "./watchdog.js";

const LEASE_MS = 10_000;
/** Short, because only a missing answer reveals a node that hangs. */
const WAIT_MS = 2_000;
const WAIT_MS_OF_LINK = { down: 0, "catching up": 100, up: WAIT_MS };
/** After this time without an answer, a read model may have missed events. */
const CURRENT_FOR_MS = WAIT_MS + 2_000;
/** The time between two looks at the read models, while one of them is behind. */
const READ_MODEL_PAUSE_MS = 20;
/** While there are leases, the watchdog learns this often that the event loop runs. */
const PULSE_MS = 250;
/** How long a stop waits for the answer to the last lease request. */
const LAST_ANSWER_MS = 1_000;
/** The pause between two requests for resumed events, which a node may answer at once. */
const RESUME_PAUSE_MS = 50;
/** Over plain HTTP, each read of a handler takes a connection, and a node has only so many for one client. */
const READS_MAX = 64;

/** The parts that the services of one instance share. */
export interface Shared {
  readonly identity: object;
  readonly client: Client;
  readonly transport: Transport;
  readonly registry: Registry;
  readonly watchdog: Watchdog;
  readonly readModels: ReadModels;
  readonly isRepeating: boolean;
  readonly probe: StepProbe | undefined;
  readonly onError: Host["onError"];
  readonly draining: AbortSignal;
  onReady(): void;
}

export class Member implements LeaseHost {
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
  readonly reservations = new Reservations(this);
  readonly probe: StepProbe | undefined;
  readonly onError: Host["onError"];
  readonly #declared: ReturnType<Plan["seal"]>;
  readonly #leases = new Set<Lease>();
  readonly #requests = new LeaseRequests();
  /** The requests for resumed events can overlap the others, and a node keeps their numbers apart. */
  readonly #resumingRequests = new LeaseRequests();
  readonly #reads = new Permits(READS_MAX);
  /** One timer serves all leases and handlers. */
  readonly #alarm = new Alarm((now) => this.#tick(now));
  #link: "down" | "catching up" | "up" = "down";
  #instance: string | undefined;
  #hasSchemas = false;
  #lastError: string | undefined;
  #clockOffsetMs = Date.now() - monotonicMs();
  /** The latest request for a lease, whose text rarely changes. */
  #lastRequest: { waitMs: number; request: Request } | undefined;
  #polling: Promise<void> | undefined;
  #isResuming = false;
  #onIdle: (() => void) | undefined;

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
    this.supervisor = new Supervisor(plan, this);
    this.stragglers = new Stragglers(plan.workers);
    this.#declared = plan.seal();
    this.#followReadModel(false);
  }

  get isReady(): boolean {
    return this.#link === "up" && this.#hasSchemas;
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

  remove(lease: Lease): void {
    this.#leases.delete(lease);
    this.noteIdle();
  }

  noteIdle(): void {
    if (this.#isIdle) this.#onIdle?.();
  }

  notice(notice: Notice): void {
    for (const lease of this.#leases) if (lease.id === notice.lease) lease.notice(notice);
  }

  /** Works until the instance drains. Rejects if the service cannot go on. */
  async run(journal: Journal | undefined): Promise<void> {
    this.journal = journal;
    const { broadcast, from, handlers } = this.#declared;
    if (broadcast && from !== "latest") journal?.addReplay(this.service);
    for (const { topic = `tidings.timers.${this.service}`, type = "*", schedule } of handlers) {
      if (schedule)
        journal?.addHandler(this.service, `tidings.schedules.${this.service}`, tickType(schedule));
      else journal?.addHandler(this.service, topic, type);
    }
    const opening = new AbortController();
    await Promise.all([
      this.supervisor.openResources().finally(() => opening.abort()),
      this.#reportDown(opening.signal),
    ]);
    const tasks = this.supervisor.runTasks();
    this.#polling = this.#poll();
    await Promise.all([tasks, this.#polling]);
  }

  /** Gives unstarted events back, and lets running handlers finish until the deadline. */
  async drain(deadline: number): Promise<void> {
    this.drainDeadline = deadline;
    for (const lease of this.#leases) lease.drain();
    await endsWithin(LAST_ANSWER_MS, Promise.allSettled([this.#polling]));
    if (!this.#isIdle) {
      await endsWithin(
        deadline - monotonicMs(),
        new Promise<void>((resolve) => (this.#onIdle = resolve)),
      );
    }
    const reason = "the process stops, and its drain timeout has passed";
    for (const lease of this.#leases) lease.cancel(reason);
    this.reservations.cancel(undefined, reason);
  }

  get #isIdle(): boolean {
    return this.#leases.size === 0 && this.reservations.isEmpty;
  }

  /** Shows operators why a resource does not open. These requests get no events. */
  async #reportDown(signal: AbortSignal): Promise<void> {
    while (!signal.aborted && !this.shared.draining.aborted) {
      const reason = this.supervisor.crashReason;
      if (reason) {
        const request = { ...this.#newRequest(0, { crash: { reason, is_down: true } }), signal };
        // The first request for events deals with any error.
        await this.transport.sendOnce(request, PATIENCE_MS).catch(() => {});
      }
      await sleep(WAIT_MS, signal);
    }
  }

  async #poll(): Promise<void> {
    const { draining } = this.shared;
    let nFailures = 0;
    while (!draining.aborted) {
      if (this.#awaitsReadModel) {
        await sleep(READ_MODEL_PAUSE_MS, draining);
        continue;
      }
      const requestedAt = monotonicMs();
      let response: LeaseResponse;
      try {
        response = await this.#requests.send(
          this.transport,
          this.#request(),
          WAIT_MS + PATIENCE_MS,
        );
      } catch (error) {
        if (draining.aborted) return;
        this.#noteFailure(error);
        await sleep(this.transport.pauseMs(error, ++nFailures), draining);
        continue;
      }
      nFailures = 0;
      // A late answer may have lain unread while this process was suspended or blocked.
      const isTimely = monotonicMs() - requestedAt < CURRENT_FOR_MS;
      this.#followReadModel(isTimely && !response.is_catching_up);
      if (!draining.aborted) this.#noteAnswer(response);
      response.cancelled?.forEach((place) => this.reservations.cancelHeld(place));
      if (response.lease) this.#open(response, requestedAt);
    }
  }

  /** Whether events wait to be resumed while no ordinary request for a lease is sent. */
  get #mustResume(): boolean {
    return (this.isDraining || this.#awaitsReadModel) && this.reservations.areWaiting;
  }

  async #pollResumed(): Promise<void> {
    this.#isResuming = true;
    let nFailures = 0;
    while (this.#mustResume) {
      const news = this.reservations.takeNews();
      const request = this.#newRequest(WAIT_MS, { only_resumed: true, ...news });
      const requestedAt = monotonicMs();
      try {
        const response = await this.#resumingRequests.send(
          this.transport,
          request,
          WAIT_MS + PATIENCE_MS,
        );
        nFailures = 0;
        response.cancelled?.forEach((place) => this.reservations.cancelHeld(place));
        if (response.lease) this.#open(response, requestedAt);
        else await sleep(RESUME_PAUSE_MS);
      } catch (error) {
        if (this.#mustResume) await sleep(this.transport.pauseMs(error, ++nFailures));
      }
    }
    this.#isResuming = false;
  }

  get #awaitsReadModel(): boolean {
    return !this.#declared.broadcast && this.shared.readModels.areBehind;
  }

  #followReadModel(isCurrent: boolean): void {
    if (!this.#declared.broadcast) return;
    const { readModels } = this.shared;
    if (isCurrent) readModels.setCurrent(this.plan.name, monotonicMs() + CURRENT_FOR_MS);
    else readModels.setBehind(this.plan.name);
  }

  #request(): Request {
    const isBehind = this.#link === "up" && this.shared.readModels.areBehind;
    const waitMs = WAIT_MS_OF_LINK[isBehind ? "catching up" : this.#link];
    const reason = this.supervisor.crashReason;
    const news = this.reservations.takeNews();
    if (reason) return this.#newRequest(waitMs, { crash: { reason, is_down: false }, ...news });
    if (news) return this.#newRequest(waitMs, news);
    if (this.#lastRequest?.waitMs !== waitMs)
      this.#lastRequest = { waitMs, request: this.#newRequest(waitMs) };
    return this.#lastRequest.request;
  }

  #newRequest(
    waitMs: number,
    fields?: Partial<
      HeldEvents & { crash: { reason: string; is_down: boolean }; only_resumed: true }
    >,
  ): Request {
    const body = stringify({
      client: this.shared.identity,
      plan: this.#declared,
      max_events: LEASE_EVENTS_MAX,
      wait_ms: waitMs,
      lease_ms: LEASE_MS,
      ...fields,
    });
    return { method: "POST", path: route`/v1/services/${this.plan.name}/lease`, body };
  }

  /** Throws if the cluster has never accepted the plan. A secret or a permission may still arrive. */
  #noteFailure(error: unknown): void {
    this.#link = "down";
    this.#followReadModel(false);
    if (!(error instanceof RequestError)) throw error;
    const isRefused = error.code !== undefined && error.retry === "never" && !error.isTransient;
    if (isRefused && error.status !== 401 && error.status !== 403 && !this.#instance) throw error;
    const kind = error.code ?? String(error.status);
    if (kind !== this.#lastError) {
      this.logger.warn(
        { service: this.service, error: describe(error) },
        "cannot get events; trying again",
      );
    }
    this.#lastError = kind;
  }

  #noteAnswer({ service, instance, now_ms, is_catching_up }: LeaseResponse): void {
    const wasReady = this.isReady;
    this.service = service;
    this.#clockOffsetMs = now_ms - monotonicMs();
    if (this.#link === "down" || instance !== this.#instance)
      this.logger.info({ service, instance }, "the service has joined");
    if (!this.#instance) void this.#registerSchemas();
    this.#instance = instance;
    this.#lastError = undefined;
    this.#link = is_catching_up ? "catching up" : "up";
    if (!wasReady) this.shared.onReady();
  }

  async #registerSchemas(): Promise<void> {
    const { draining } = this.shared;
    for (const type of this.plan.types) {
      while (!(await this.registry.register(type, this.service, draining)))
        await sleep(WAIT_MS, draining);
    }
    this.#hasSchemas = true;
    this.shared.onReady();
  }

  #open(response: LeaseResponse, requestedAt: number): void {
    const { events } = response;
    const hasResumed = events.some((event) => event.is_resumed);
    for (const older of this.#leases) {
      if ((hasResumed || older.isPromised) && events.some((event) => older.isReplacedBy(event)))
        older.handOver();
      // The event of a lost lease can come again before a heartbeat has told of the loss.
      else older.giveUp(events);
    }
    const lease = new Lease(this, response, requestedAt);
    this.#leases.add(lease);
    lease.take(events);
    this.wakeBy(monotonicMs() + PULSE_MS);
    if (this.shared.draining.aborted || this.#awaitsReadModel) lease.drain();
    else lease.start();
  }

  #tick(now: number): void {
    if (this.#isIdle) return;
    this.watchdog.pulse(now);
    this.wakeBy(now + PULSE_MS);
    for (const lease of this.#leases) lease.tick(now);
    if (this.reservations.isEmpty) return;
    this.reservations.tick(now);
    if (this.#mustResume && !this.#isResuming) void this.#pollResumed();
  }
}
