// Sends requests to one node over open connections, and turns to the next node when that one fails.

import * as http from "node:http";
import * as https from "node:https";
import { clearTimeout, setTimeout } from "node:timers";
import { urlToHttpOptions } from "node:url";
import { type Problem, RequestError, describe } from "./errors.js";
import { isRecord, parse } from "./json.js";
import { linkToText } from "./payload.js";
import type { LeaseResponse } from "./protocol.js";
import type { Access, Settings } from "./settings.js";
import { backoffMs, monotonicMs, sleep } from "./time.js";

/** A node that takes longer than this, beyond the time that it was asked to wait, may hang. */
export const PATIENCE_MS = 3_000;
/** A timer that is this late was held up by our own process. */
const STALL_MS = 250;
const BACKOFF_MS_MAX = 1_000;
/** No route takes a larger body. */
const BODY_BYTES_MAX = 3 << 20;
const WARNINGS_MAX = 1_000;
const NOT_SENT = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN"];

export interface Request {
  method: "GET" | "POST" | "PUT" | "DELETE";
  path: string;
  body?: string;
  contentType?: string;
  /** How long the node may wait on purpose. */
  waitMs?: number;
  /** When the first attempt with an unknown outcome was sent. A node refuses a retry whose ids may be forgotten. */
  unknownSince?: number;
  signal?: AbortSignal | undefined;
}

/** The node that gets the next request. */
export interface Cursor {
  index: number;
}

interface Server {
  url: string;
  pathPrefix: string;
  options: http.RequestOptions & { agent: http.Agent };
}

export class Transport {
  readonly #servers: Server[];
  readonly #warnings = new Set<string>();
  readonly #cursor: Cursor = { index: 0 };

  constructor(readonly settings: Settings) {
    this.#servers = settings.urls.map((url) => {
      const { protocol, hostname, port, path } = urlToHttpOptions(new URL(url));
      const agent = new (protocol === "https:" ? https : http).Agent({ keepAlive: true });
      return {
        url,
        pathPrefix: path?.replace(/\/$/, "") ?? "",
        options: { protocol, hostname, port, agent },
      };
    });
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
  pauseMs(error: unknown, nFailures: number): number {
    const nBeyond = nFailures - this.#servers.length;
    const pauseMs = backoffMs(nBeyond, BACKOFF_MS_MAX);
    if (error instanceof RequestError && error.status === 429)
      return Math.max(error.retryAfterMs, pauseMs);
    return nBeyond > 0 ? pauseMs : 0;
  }

  /** A cursor for requests whose failures must not move other requests to the next node. */
  forkCursor(): Cursor {
    return { ...this.#cursor };
  }

  /** Sends a request to the current node. If that node fails, later requests go to the next one. */
  async sendOnce<T>(request: Request, timeoutMs: number, cursor = this.#cursor): Promise<T> {
    checkSize(request.body);
    const { index } = cursor;
    const access = this.settings.access();
    try {
      return (await exchange(this.#servers[index]!, request, access, timeoutMs)) as T;
    } catch (error) {
      const isUnauthorized = error instanceof RequestError && error.status === 401;
      if (isUnauthorized && this.settings.access(0) !== access)
        return this.sendOnce(request, timeoutMs, cursor);
      if (index === cursor.index && isFaultOfNode(error) && !request.signal?.aborted) {
        cursor.index = (index + 1) % this.#servers.length;
      }
      throw error;
    }
  }

  /** Logs warnings, such as those of a response, each text once. */
  warn(warnings: readonly string[] = []): void {
    for (const warning of warnings) {
      if (this.#warnings.has(warning)) continue;
      if (this.#warnings.size === WARNINGS_MAX) this.#warnings.clear();
      this.#warnings.add(warning);
      this.settings.logger.warn({}, warning);
    }
  }

  /** Cuts all connections. */
  close(): void {
    for (const server of this.#servers) server.options.agent.destroy();
  }
}

/** A node would close the connection in the middle of the body, which looks like a failure of that node. */
function checkSize(body = ""): void {
  const nBytes = Buffer.byteLength(body);
  if (nBytes <= BODY_BYTES_MAX) return;
  const detail = `the request has ${nBytes} bytes; the events of one call may take 1048576 bytes`;
  throw new RequestError({ detail, status: 413, code: "T0205", retry: "never" });
}

function isFaultOfNode(error: unknown): boolean {
  return error instanceof RequestError && error.isTransient && error.status !== 429;
}

function exchange(
  server: Server,
  request: Request,
  access: Access,
  timeoutMs: number,
): Promise<unknown> {
  return new Promise((resolve, reject) => {
    const { method, signal, contentType, unknownSince } = request;
    signal?.throwIfAborted();
    const path = server.pathPrefix + request.path;
    const outgoing = http.request({ ...server.options, ...access, method, path, signal });
    if (contentType) outgoing.setHeader("content-type", contentType);
    if (unknownSince !== undefined)
      outgoing.setHeader("tidings-retry-age-ms", Math.ceil(monotonicMs() - unknownSince));

    const deadline = monotonicMs() + timeoutMs;
    const giveUp = () =>
      outgoing.destroy(new Error(`no answer within ${Math.round(timeoutMs)} ms`));
    const expire = () => {
      // After a blocked event loop, timers run before the answers that have arrived meanwhile.
      if (monotonicMs() - deadline > STALL_MS) timer = setTimeout(giveUp, PATIENCE_MS);
      else giveUp();
    };
    let timer = setTimeout(expire, Math.max(timeoutMs, 1));

    const fail = (cause: NodeJS.ErrnoException) => {
      clearTimeout(timer);
      const retry = NOT_SENT.includes(cause.code ?? "") ? "same" : "unknown";
      reject(new RequestError({ detail: `${server.url}: ${describe(cause)}`, retry }, { cause }));
    };
    // If the answer comes before the whole body is sent, a write can fail when Node.js no longer listens.
    if (!outgoing.reusedSocket) outgoing.once("socket", (socket) => socket.on("error", ignore));
    outgoing.on("error", fail).on("response", (response) => {
      const chunks: Buffer[] = [];
      response.on("error", fail);
      response.on("data", (chunk: Buffer) => chunks.push(chunk));
      response.on("end", () => {
        clearTimeout(timer);
        const status = response.statusCode ?? 0;
        const body = parseBody(Buffer.concat(chunks).toString());
        if (status < 300 && body) resolve(body);
        else reject(new RequestError(problemOf(server, status, body)));
      });
    });
    outgoing.end(request.body);
  });
}

function ignore(): void {}

function parseBody(text: string): unknown {
  try {
    const body = parse(text) as Partial<LeaseResponse> | null;
    if (body?.lease && body.events) linkToText(body.events, text);
    return body;
  } catch {
    return undefined;
  }
}

/** An answer that is no problem of tidings comes from a proxy, which may have passed the request on. */
function problemOf(server: Server, status: number, body: unknown): Problem {
  if (isRecord(body) && body.code && body.retry) return { ...(body as unknown as Problem), status };
  const detail = `${server.url} has answered ${status}, but not as a tidings node does`;
  if (status < 300) return { detail, retry: "unknown" };
  if (status === 408 || status === 429) return { detail, status, retry: "same" };
  return { detail, status, retry: status < 500 ? "never" : "unknown" };
}
