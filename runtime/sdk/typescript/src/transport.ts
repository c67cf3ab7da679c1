// Sends requests to one node over open connections, and turns to the next node when that one fails.

import { openLink } from "#link";
import { utf8Length } from "#platform";
import { RequestError } from "./errors.js";
import { type Link, type LinkListener, PATIENCE_MS, type Request } from "./link.js";
import type { Notice } from "./protocol.js";
import { Rotation } from "./rotation.js";
import type { Access, Settings } from "./settings.js";
import { backoffMs, monotonicMs, sleep } from "./time.js";

const BACKOFF_MS_MAX = 1_000;
/** No route takes a larger body. */
const BODY_BYTES_MAX = 3 << 20;
/** UTF-8 needs at most this many bytes for each unit of a string. */
const UNIT_BYTES_MAX = 3;
const WARNINGS_MAX = 1_000;
/** An instance returns to its node after so many successful probes in a row, this far apart. */
const HOME_PROBES = 3;
const HOME_INTERVAL_MS = 2_000;

export class Transport {
  readonly nodes: Rotation;
  readonly #links = new Map<string, Link>();
  readonly #listener: LinkListener;
  readonly #warnings = new Set<string>();
  /** The access for announced URLs, and the one from which it was made. */
  #named: { original: Access; cluster: string; access: Access } | undefined;

  constructor(
    readonly settings: Settings,
    onNotice: (notice: Notice) => void = () => {},
  ) {
    this.nodes = new Rotation(settings.urls);
    this.#listener = {
      warn: (text) => this.warn([text]),
      onNotice,
      onNodes: (nodes) => this.nodes.learn(nodes),
    };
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
    const nBeyond = nFailures - this.nodes.urls.length;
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
      const { nodes } = this;
      if ((this.#link(nodes.current).drainedAt ?? -Infinity) > nodes.since)
        this.#moveTo(nodes.next());
      const { current } = nodes;
      const access = this.settings.access();
      return this.#exchange(current, request, access, timeoutMs).catch((error) => {
        const isUnauthorized = error instanceof RequestError && error.status === 401;
        const isRotated = isUnauthorized && this.settings.access(0) !== access;
        // A subscription's `holding` is out of date by now.
        if (isRotated && !request.onPush) return this.sendOnce(request, timeoutMs, mayFailOver);
        if (
          mayFailOver &&
          current === nodes.current &&
          isFaultOfNode(error) &&
          !request.signal?.aborted
        )
          this.#moveTo(nodes.next());
        throw error;
      }) as Promise<T>;
    } catch (error) {
      return Promise.reject(error);
    }
  }

  /** Undoes each failover once its node is back, until `signal` aborts. Otherwise instances would gather on one node. */
  async returnHome(signal: AbortSignal): Promise<void> {
    const probe = { method: "GET", path: "/readyz?verbose", signal } as const;
    let nReady = 0;
    for (;;) {
      await sleep(HOME_INTERVAL_MS * (0.75 + Math.random() / 2), signal);
      if (signal.aborted) return;
      const { home } = this.nodes;
      try {
        if (home !== this.nodes.current)
          await this.#exchange(home, probe, this.settings.access(), HOME_INTERVAL_MS);
        nReady = home === this.nodes.current ? 0 : nReady + 1;
      } catch {
        nReady = 0;
      }
      if (nReady < HOME_PROBES) continue;
      nReady = 0;
      this.#moveTo(home);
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
    for (const link of this.#links.values()) link.close();
  }

  /** Subscriptions move too, because their reports must use the same socket. */
  #moveTo(url: string): void {
    if (url !== this.nodes.current) this.#link(this.nodes.current).endSubscriptions?.();
    this.nodes.current = url;
    this.nodes.since = monotonicMs();
  }

  #link(url: string): Link {
    let link = this.#links.get(url);
    if (!link) this.#links.set(url, (link = openLink(url, this.settings, this.#listener)));
    return link;
  }

  /** At an announced URL, a request names its cluster, so that another cluster there rejects it. */
  #exchange(url: string, request: Request, access: Access, timeoutMs: number): Promise<unknown> {
    const cluster = this.nodes.clusterAt(url);
    if (!cluster) return this.#link(url).exchange(request, access, timeoutMs);
    if (this.#named?.original !== access || this.#named.cluster !== cluster) {
      const headers = { ...access.headers, "tidings-cluster": cluster };
      this.#named = { original: access, cluster, access: { ...access, headers } };
    }
    return this.#link(url)
      .exchange(request, this.#named.access, timeoutMs)
      .catch((error) => {
        if (!isFromOtherCluster(error)) throw error;
        throw new RequestError({ detail: `${url} belongs to another cluster`, retry: "same" });
      });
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

function isFromOtherCluster(error: unknown): boolean {
  return (
    error instanceof RequestError &&
    error.code === "T0146" &&
    error.message.includes("tidings-cluster")
  );
}

function isFaultOfNode(error: unknown): boolean {
  return error instanceof RequestError && error.isTransient && error.status !== 429;
}
