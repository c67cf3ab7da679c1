// Sends requests to one node over open connections, and turns to the next node when that one fails.

import { openLink } from "#link";
import { utf8Length } from "#platform";
import { RequestError } from "./errors.js";
import { type Link, PATIENCE_MS, type Request } from "./link.js";
import type { Notice } from "./protocol.js";
import type { Settings } from "./settings.js";
import { backoffMs, monotonicMs, sleep } from "./time.js";

const BACKOFF_MS_MAX = 1_000;
/** No route takes a larger body. */
const BODY_BYTES_MAX = 3 << 20;
/** UTF-8 needs at most this many bytes for each unit of a string. */
const UNIT_BYTES_MAX = 3;
const WARNINGS_MAX = 1_000;

export class Transport {
  readonly #links: Link[];
  readonly #warnings = new Set<string>();
  /** The link that gets the next request, and since when. */
  #current = 0;
  #since = 0;

  constructor(
    readonly settings: Settings,
    onNotice: (notice: Notice) => void = () => {},
  ) {
    const warn = (text: string) => this.warn([text]);
    this.#links = settings.urls.map((url) => openLink(url, settings, warn, onNotice));
  }

  /** Repeats an idempotent request until it succeeds, is refused, or reaches its deadline. */
  async send<T>(request: Request, deadline: number): Promise<T> {
    let patienceMs = PATIENCE_MS;
    for (let nFailures = 1; ; nFailures++) {
      const sentAt = monotonicMs();
      const limit = Math.min(sentAt + (request.waitMs ?? 0) + patienceMs, deadline);
      try {
        return await this.sendOnce<T>(request, limit - monotonicMs());
      } catch (error) {
        request.signal?.throwIfAborted();
        if (!(error instanceof RequestError)) throw error;
        if (request.unknownSince !== undefined) error.retry = "unknown";
        else if (error.retry === "unknown") request = { ...request, unknownSince: sentAt };
        // The cluster may be merely slow, and then needs more time instead of more requests.
        if (limit - 1 <= monotonicMs()) patienceMs *= 2;
        const pauseMs = this.pauseMs(error, nFailures);
        if (!error.isTransient || deadline <= monotonicMs() + pauseMs + 1) throw error;
        await sleep(pauseMs, request.signal);
      }
    }
  }

  /** The pause after some failures in a row. Each node is first tried once without a pause. */
  pauseMs(error: unknown, nFailures: number, maxMs = BACKOFF_MS_MAX): number {
    const nBeyond = nFailures - this.#links.length;
    const pauseMs = backoffMs(nBeyond, maxMs);
    if (error instanceof RequestError && error.status === 429)
      return Math.max(error.retryAfterMs, pauseMs);
    return nBeyond > 0 ? pauseMs : 0;
  }

  /** Sends a request to the current node. If that node fails or will stop, later requests go to the next one. */
  sendOnce<T>(request: Request, timeoutMs: number, mayFailOver = true): Promise<T> {
    try {
      checkSize(request.body);
      request.signal?.throwIfAborted();
      if ((this.#links[this.#current]!.drainedAt ?? -Infinity) > this.#since) this.#failOver();
      const current = this.#current;
      const access = this.settings.access();
      return this.#links[this.#current]!.exchange(request, access, timeoutMs).catch((error) => {
        const isUnauthorized = error instanceof RequestError && error.status === 401;
        const isRotated = isUnauthorized && this.settings.access(0) !== access;
        // A subscription's `holding` is out of date by now.
        if (isRotated && !request.onPush) return this.sendOnce(request, timeoutMs, mayFailOver);
        if (
          mayFailOver &&
          current === this.#current &&
          isFaultOfNode(error) &&
          !request.signal?.aborted
        )
          this.#failOver();
        throw error;
      }) as Promise<T>;
    } catch (error) {
      return Promise.reject(error);
    }
  }

  /** Logs warnings, such as those of a response, each text once. */
  warn(warnings: readonly string[] | undefined): void {
    if (!warnings) return;
    for (const warning of warnings) {
      if (this.#warnings.has(warning)) continue;
      if (this.#warnings.size === WARNINGS_MAX) this.#warnings.clear();
      this.#warnings.add(warning);
      this.settings.logger.warn({}, warning);
    }
  }

  /** Cuts all connections. */
  close(): void {
    for (const link of this.#links) link.close();
  }

  /** Subscriptions move too, because their reports must use the same socket. */
  #failOver(): void {
    if (this.#links.length > 1) this.#links[this.#current]!.endSubscriptions?.();
    this.#current = (this.#current + 1) % this.#links.length;
    this.#since = monotonicMs();
  }
}

/** A node would close the connection in the middle of the body, which looks like a failure of that node. */
function checkSize(body = ""): void {
  if (body.length * UNIT_BYTES_MAX <= BODY_BYTES_MAX) return;
  const nBytes = utf8Length(body);
  if (nBytes <= BODY_BYTES_MAX) return;
  const detail = `the request is ${nBytes} bytes; the events of one call are limited to 1048576 bytes`;
  throw new RequestError({ detail, status: 413, code: "T0205", retry: "never" });
}

function isFaultOfNode(error: unknown): boolean {
  return error instanceof RequestError && error.isTransient && error.status !== 429;
}
