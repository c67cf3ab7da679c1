// A link carries requests to one URL. This file has what its kinds share: the socket, plain HTTP, and `fetch`.

import { type Problem, RequestError, describe, errorOf } from "./errors.js";
import { isRecord, parse } from "./json.js";
import { linkToText } from "./payload.js";
import type { Grant, NodesNotice, Notice } from "./protocol.js";
import type { Access } from "./settings.js";
import { monotonicMs } from "./time.js";

/** A node that takes longer than this, beyond the time that it was asked to wait, may hang. */
export const PATIENCE_MS = 3_000;
/** A timer that is this late was held up by our own process, and runs before the answers that have arrived meanwhile. */
export const STALL_MS = 250;

export interface Request {
  method: "GET" | "POST" | "PUT" | "DELETE";
  /** Made by `route`, so that it needs no further escaping. */
  path: string;
  /** The head fields of an equivalent native frame, as JSON without braces. A socket prefers them to `path`. */
  frame?: string;
  body?: string;
  contentType?: string;
  /** Further headers. */
  headers?: Readonly<Record<string, string>>;
  /** How long the node may wait on purpose. */
  waitMs?: number;
  /** Lets the node hold a successful response back until it has something else to send, for at most 100 ms. */
  isLazy?: boolean;
  /** When the first attempt with an unknown outcome was sent. A node refuses a retry whose ids may be forgotten. */
  unknownSince?: number;
  signal?: AbortSignal | undefined;
  /** Makes it a subscription, whose timeout ends with its first push. The node made the grant after `since`. */
  onPush?: (grant: Grant, since: number) => void;
}

/** What a link tells its transport, apart from responses. */
export interface LinkListener {
  warn(text: string): void;
  onNotice(notice: Notice): void;
  onNodes(nodes: NodesNotice): void;
}

export interface Link {
  /** When the node has last said that it will stop. */
  readonly drainedAt?: number;
  /** Sends a request once. Gives the body of a successful response, or rejects with a `RequestError`. */
  exchange(request: Request, access: Access, timeoutMs: number): Promise<unknown>;
  /** Cancels all subscriptions, which resolve as if the node had ended them. */
  endSubscriptions?(): void;
  /** Cuts all connections. A later request opens a new one. */
  close(): void;
}

/** The headers of this request alone, if it has any. */
export function headersOf(request: Request): Request["headers"] {
  const { contentType, unknownSince } = request;
  if (contentType === undefined && unknownSince === undefined) return request.headers;
  const headers: Record<string, string> = { ...request.headers };
  if (contentType !== undefined) headers["content-type"] = contentType;
  if (unknownSince !== undefined)
    headers["tidings-retry-age-ms"] = String(Math.ceil(monotonicMs() - unknownSince));
  return headers;
}

/** The body of a successful response, or else its error. */
export function resultOf(url: string, status: number, text: string): unknown {
  const body = parseBody(text);
  return status < 300 && body ? body : errorOf(problemOf(url, status, body));
}

/** The error of a request without a response. */
export function lost(url: string, cause: unknown, mayBeSent: boolean): RequestError {
  const retry = mayBeSent ? "unknown" : "same";
  return new RequestError({ detail: `${url}: ${describe(cause)}`, retry }, { cause });
}

export function noAnswer(timeoutMs: number): Error {
  return new Error(`no answer within ${Math.round(timeoutMs)} ms`);
}

function parseBody(text: string): unknown {
  try {
    const body = parse(text) as Partial<Grant> | null;
    if (body?.instance && body.events) linkToText(body.events, text);
    return body;
  } catch {
    return undefined;
  }
}

/** An answer that is no problem of tidings comes from a proxy, which may have passed the request on. */
function problemOf(url: string, status: number, body: unknown): Problem {
  if (isRecord(body) && body.code && body.retry) return { ...(body as unknown as Problem), status };
  const detail = `${url} responded with status ${status}, but does not look like a tidings node`;
  if (status < 300) return { detail, retry: "unknown" };
  if (status === 408 || status === 429) return { detail, status, retry: "same" };
  return { detail, status, retry: status < 500 ? "never" : "unknown" };
}
