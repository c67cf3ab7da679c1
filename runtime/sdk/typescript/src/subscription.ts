// Keeps one service subscribed at the current node, and sends its reports and steps there.
//
// Over plain HTTP, a subscription is a lease request, which ends with its first grant.

import { builtin } from "#platform";
import type { RequestError } from "./errors.js";
import { stringify } from "./json.js";
import { PATIENCE_MS, type Request } from "./link.js";
import { type Grant, type LeaseRequest, type ReportResponse, route } from "./protocol.js";
import { monotonicMs, sleep } from "./time.js";
import type { Transport } from "./transport.js";

/** Short, because only a missing response reveals a hung node. Idle subscribers report this often. */
export const WAIT_MS = 2_000;
/** The longest pause between two tries while leases are running out. */
const URGENT_PAUSE_MS = 200;
/** Keeps a node that ends each subscription at once from causing a busy loop. */
const EMPTY_MS_MIN = 50;
/** A step waits for a commit, so an early repeat would only add load. */
const STEP_PATIENCE_MS = 2 * PATIENCE_MS;

const ROUTES = {
  subscribe: "lease",
  report: "report",
  open_steps: "steps/open",
  record_step: "steps",
};

export interface Subscriber {
  readonly hasAttempts: boolean;
  leaseRequest(): LeaseRequest;
  /** The node made this grant at some time after `since`. */
  onGrant(grant: Grant, since: number): void;
  /** The subscription was alive at some time after `since`. */
  onAlive(since: number): void;
  /** Throws to end the subscription for good. */
  onFailure(error: unknown): void;
}

export class Subscription {
  /** When the node needs a report to keep pushing. */
  reportBy = Infinity;
  readonly #path: string;
  readonly #serviceJson: string;
  #sequence = 0;
  #state: "joining" | "polling" | "pushing" = "joining";
  #renewal = new AbortController();
  #isClosed = false;

  constructor(
    private readonly transport: Transport,
    service: string,
    private readonly subscriber: Subscriber,
  ) {
    this.#path = route`/v1/services/${service}/`;
    this.#serviceJson = JSON.stringify(service);
  }

  /** Subscribes again and again until it is closed. */
  async run(): Promise<void> {
    let nFailures = 0;
    // A handler's request may have opened the socket, and other handlers must not inherit its context.
    const context = new (builtin("node:async_hooks").AsyncResource)("tidings");
    const onPush = (grant: Grant, since: number) => {
      if (this.#state !== "pushing") this.reportBy = since + WAIT_MS;
      this.#state = "pushing";
      nFailures = 0;
      context.runInAsyncScope(this.subscriber.onGrant, this.subscriber, grant, since);
    };
    while (!this.#isClosed) {
      if (this.#renewal.signal.aborted) this.#renewal = new AbortController();
      const { signal } = this.#renewal;
      const sentAt = monotonicMs();
      const body = stringify({ ...this.subscriber.leaseRequest(), sequence: ++this.#sequence });
      const request = { ...this.#request("subscribe", body), signal, onPush };
      let last: Grant | { events?: never };
      try {
        last = await this.transport.sendOnce(request, WAIT_MS + PATIENCE_MS);
      } catch (error) {
        this.#endPushes("joining");
        if (signal.aborted) continue;
        this.subscriber.onFailure(error);
        await sleep(this.pauseMs(error, ++nFailures), signal);
        continue;
      }
      nFailures = 0;
      this.#endPushes(last.events ? "polling" : "joining");
      if (last.events && !signal.aborted) this.subscriber.onGrant(last, sentAt);
      const pauseMs = sentAt + EMPTY_MS_MIN - monotonicMs();
      if (!last.events?.length && pauseMs > 0) await sleep(pauseMs, signal);
    }
  }

  /** Replaces the current request. The node releases any grants that are still on their way. */
  renew(): void {
    this.#renewal.abort();
  }

  close(): void {
    this.#isClosed = true;
    this.renew();
  }

  /** Sends a report once. */
  report(body: string, isLazy: boolean): Promise<ReportResponse> {
    const sentAt = monotonicMs();
    const sequence = this.#state === "pushing" ? this.#sequence : undefined;
    if (sequence) this.reportBy = sentAt + WAIT_MS;
    const request = this.#request("report", body, isLazy);
    // A healthy node also fails reports until the service has joined it.
    const mayFailOver = this.#state !== "joining";
    return this.transport.sendOnce<ReportResponse>(request, PATIENCE_MS, mayFailOver).then(
      (response) => {
        if (this.#isPushing(sequence)) this.subscriber.onAlive(sentAt);
        this.transport.warn(response.warnings);
        return response;
      },
      (error: RequestError) => {
        // The node may have lost its leader or this service's plan.
        if (this.#isPushing(sequence) && (error.status ?? 0) >= 500) this.renew();
        throw error;
      },
    );
  }

  /** Sends a step request once. It fails during elections, which is no reason to leave the node. */
  sendStep<T>(op: "open_steps" | "record_step", body: string): Promise<T> {
    return this.transport.sendOnce(this.#request(op, body), STEP_PATIENCE_MS, false);
  }

  pauseMs(error: unknown, nFailures: number): number {
    const maxMs = this.subscriber.hasAttempts ? URGENT_PAUSE_MS : undefined;
    return this.transport.pauseMs(error, nFailures, maxMs);
  }

  #isPushing(sequence: number | undefined): boolean {
    return this.#state === "pushing" && sequence === this.#sequence;
  }

  #endPushes(state: "joining" | "polling"): void {
    this.#state = state;
    this.reportBy = Infinity;
  }

  #request(op: keyof typeof ROUTES, body: string, isLazy = false): Request {
    const frame = `"op":"${op}","service":${this.#serviceJson}`;
    return { method: "POST", path: this.#path + ROUTES[op], frame, body, isLazy };
  }
}
