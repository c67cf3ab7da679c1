// One WebSocket to a node, which carries many requests at once. docs/reference/http.md describes its messages.
//
// A request costs one promise and no timer of its own, and the requests of one turn share a system call. The socket
// keeps the process alive only while a request is open.

import type { IncomingMessage } from "node:http";
import type { Socket as Connection } from "node:net";
import type { WebSocket } from "ws";
import { builtin } from "#platform";
import { RequestError } from "../errors.js";
import {
  type LinkListener,
  PATIENCE_MS,
  type Request,
  STALL_MS,
  headersOf,
  lost,
  noAnswer,
  resultOf,
} from "../link.js";
import type { FrameHead, Grant, NodesNotice, Notice } from "../protocol.js";
import type { Access } from "../settings.js";
import { Alarm, monotonicMs } from "../time.js";
import { readText } from "./http.js";

const SUBPROTOCOL = "tidings.v1";
/** A node pings after 30 s of silence. Without that, this process was suspended or the connection is gone. */
const SILENCE_MS_MAX = 60_000;
/** With these statuses, a node refuses the upgrade as it would refuse any request. */
const REFUSALS = [401, 421, 429, 503];

/** The link, as its sockets see it. */
export interface SocketOwner {
  readonly url: string;
  readonly sockets: Set<Socket>;
  drainedAt: number;
  readonly listener: LinkListener;
  onUpgraded(): void;
  onNotUpgraded(status: number): void;
  exchangeOverHttp(request: Request, access: Access, timeoutMs: number): Promise<unknown>;
}

/** A request that waits for its response. */
interface Exchange {
  readonly id: number;
  readonly request: Request;
  readonly startedAt: number;
  readonly timeoutMs: number;
  deadline: number;
  hasStalled: boolean;
  onAbort: (() => void) | undefined;
  resolve(body: unknown): void;
  reject(error: RequestError): void;
}

export class Socket {
  readonly #ws: WebSocket;
  readonly #open = new Map<number, Exchange>();
  readonly #alarm = new Alarm((now) => this.#expire(now));
  /** Set once the upgrade has succeeded. From then on, each open request is written. */
  #connection: Connection | undefined;
  #nextId = 0;
  #heardAt = monotonicMs();
  /** When the newest request that the node has answered was sent. */
  #answeredSentAt = -Infinity;
  #isCorked = false;
  #isRetired = false;

  constructor(
    private readonly owner: SocketOwner,
    private readonly access: Access,
  ) {
    const options = { ...access, perMessageDeflate: false };
    let upgraded: Connection | undefined;
    this.#ws = new (loadWebSocket())(`${owner.url}/v1/socket`, SUBPROTOCOL, options)
      .on("upgrade", (response) => (upgraded = response.socket))
      .on("unexpected-response", (_, response) => this.#readRefusal(response))
      .on("open", () => this.#start(upgraded!))
      .on("message", (message) => this.#receive(message.toString()))
      .on("ping", () => (this.#heardAt = monotonicMs()))
      .on("error", (cause) => {
        // Something else than a node has accepted the upgrade.
        if (upgraded && !this.#connection) this.#fallBack(101);
        else this.end(cause);
      })
      .on("close", (code, reason) => {
        this.end(new Error(`the socket closed with ${code} ${reason}`.trim()));
      });
    owner.sockets.add(this);
  }

  /** Whether a new request with this access can use this socket. */
  takes(access: Access, now: number): boolean {
    const isClosing = this.#ws.readyState > this.#ws.OPEN;
    const isSilent = now - this.#heardAt > SILENCE_MS_MAX;
    return access === this.access && !this.#isRetired && !isClosing && !isSilent;
  }

  exchange(request: Request, now: number, timeoutMs: number): Promise<unknown> {
    return new Promise((resolve, reject) => {
      const exchange: Exchange = {
        id: this.#nextId++,
        request,
        startedAt: now,
        timeoutMs,
        deadline: now + timeoutMs,
        hasStalled: false,
        onAbort: undefined,
        resolve,
        reject,
      };
      const { signal } = request;
      if (signal) {
        exchange.onAbort = () => this.#giveUp(exchange, signal.reason);
        signal.addEventListener("abort", exchange.onAbort);
      }
      if (this.#open.size === 0) this.#connection?.ref();
      this.#open.set(exchange.id, exchange);
      this.#alarm.ringBy(exchange.deadline);
      if (this.#connection) this.#write(messageOf(exchange));
    });
  }

  /** Takes no further requests, and closes when the open ones have ended. */
  retire(): void {
    this.#isRetired = true;
    this.endSubscriptions();
    if (this.#open.size === 0) this.#close();
  }

  /** With a cause they fail, and otherwise they resolve. */
  endSubscriptions(cause?: Error): void {
    for (const exchange of this.#open.values()) {
      if (!exchange.request.onPush) continue;
      if (!cause) exchange.resolve({});
      this.#giveUp(exchange, cause);
    }
  }

  /** Fails the open requests, and closes. */
  end(cause: unknown): void {
    const mayBeSent = this.#connection !== undefined;
    for (const { reject } of this.#takeAll()) reject(lost(this.owner.url, cause, mayBeSent));
  }

  #start(connection: Connection): void {
    this.#connection = connection;
    this.#heardAt = monotonicMs();
    this.owner.onUpgraded();
    for (const exchange of this.#open.values()) this.#write(messageOf(exchange));
  }

  #readRefusal(response: IncomingMessage): void {
    const status = response.statusCode ?? 0;
    response.on("error", (cause) => this.end(cause));
    readText(response, (text) => {
      // Each request gets an error of its own, to which its caller adds details.
      const refusal = () => resultOf(this.owner.url, status, text) as RequestError;
      if (!REFUSALS.includes(status) || refusal().code === undefined) return this.#fallBack(status);
      for (const { reject } of this.#takeAll()) reject(refusal());
    });
  }

  #fallBack(status: number): void {
    this.owner.onNotUpgraded(status);
    for (const { request, deadline, resolve } of this.#takeAll())
      resolve(this.owner.exchangeOverHttp(request, this.access, deadline - monotonicMs()));
  }

  /** The messages leave after the promises of this turn, in one system call. */
  #write(message: string): void {
    if (!this.#isCorked) {
      this.#isCorked = true;
      this.#connection!.cork();
      process.nextTick(this.#uncork);
    }
    this.#ws.send(Buffer.from(message));
  }

  readonly #uncork = (): void => {
    if (!this.#isCorked) return;
    this.#isCorked = false;
    this.#connection!.uncork();
  };

  #receive(message: string): void {
    this.#heardAt = monotonicMs();
    const headEnd = message.indexOf("\n");
    const head = parseJson<FrameHead>(headEnd < 0 ? message : message.slice(0, headEnd));
    if (!head) return this.end(new Error("received a message that is not from a tidings node"));
    const body = headEnd < 0 ? "" : message.slice(headEnd + 1);
    if (head.notice !== undefined) this.#readNotice(head.notice, body);
    const exchange = this.#open.get(head.push ?? head.id!);
    if (!exchange || (head.push ?? head.status) === undefined) return;
    this.#answeredSentAt = Math.max(this.#answeredSentAt, exchange.startedAt);
    const result = resultOf(this.owner.url, head.status ?? 200, body);
    if (head.push !== undefined) {
      if (result instanceof RequestError) return this.end(result);
      exchange.deadline = Infinity;
      return exchange.request.onPush?.(result as Grant, this.#answeredSentAt);
    }
    this.#remove(exchange);
    if (result instanceof RequestError) exchange.reject(result);
    else exchange.resolve(result);
    // The node closes the socket of a credential that is no longer valid.
    if (head.status === 401) this.retire();
  }

  #readNotice(notice: string, body: string): void {
    if (notice === "draining") {
      this.owner.drainedAt = this.#heardAt;
      this.retire();
    } else if (notice === "cancel") {
      const cancelled = parseJson<Notice>(body);
      if (cancelled) this.owner.listener.onNotice(cancelled);
    } else if (notice === "nodes") {
      const nodes = parseJson<NodesNotice>(body);
      if (nodes) this.owner.listener.onNodes(nodes);
    }
  }

  #expire(now: number): void {
    for (const exchange of this.#open.values()) {
      if (now - exchange.deadline > STALL_MS && !exchange.hasStalled) {
        exchange.hasStalled = true;
        exchange.deadline = now + PATIENCE_MS;
      }
      if (now < exchange.deadline) {
        this.#alarm.ringBy(exchange.deadline);
        continue;
      }
      const cause = noAnswer(exchange.timeoutMs);
      this.#giveUp(exchange, cause);
      if (this.#heardAt > exchange.startedAt) continue;
      // The node may be merely slow, so the other requests keep their own patience.
      this.endSubscriptions(cause);
      this.retire();
    }
  }

  #giveUp(exchange: Exchange, cause: unknown): void {
    if (this.#connection) this.#write(`{"cancel":${exchange.id}}`);
    exchange.reject(lost(this.owner.url, cause, this.#connection !== undefined));
    this.#remove(exchange);
  }

  #remove({ id, request, onAbort }: Exchange): void {
    if (onAbort) request.signal?.removeEventListener("abort", onAbort);
    this.#open.delete(id);
    if (this.#open.size > 0) return;
    if (this.#connection && !this.#isRetired) this.#connection.unref();
    else this.#close();
  }

  /** Closes the socket, and leaves its open requests to the caller. */
  #takeAll(): Exchange[] {
    const exchanges = [...this.#open.values()];
    for (const exchange of exchanges) this.#remove(exchange);
    this.#close();
    return exchanges;
  }

  /** It does not wait for the node's close frame, because that node may hang. */
  #close(): void {
    if (!this.owner.sockets.delete(this)) return;
    this.#isRetired = true;
    this.#alarm.clear();
    this.#uncork();
    if (this.#connection) this.#ws.close(1000);
    this.#ws.terminate();
  }
}

function messageOf({ id, request }: Exchange): string {
  const { method, path, frame, isLazy, body = "" } = request;
  // A retry's age needs a header, which only the generic request has.
  if (frame && request.unknownSince === undefined)
    return `{"id":${id},${frame}${isLazy ? ',"lazy":true' : ""}}\n${body}`;
  const headers = headersOf(request);
  let head = `{"id":${id},"path":"${path}"`;
  if (method !== "POST") head += `,"method":"${method}"`;
  if (headers) head += `,"headers":${JSON.stringify(headers)}`;
  return `${head}}\n${body}`;
}

function parseJson<T>(line: string): T | undefined {
  try {
    return JSON.parse(line);
  } catch {
    return undefined;
  }
}

/**
 * Loads `ws`, which package.json gives another name: Bun replaces a package `ws` with a class of its own, whose
 * connection keeps the process alive. The `WebSocket` of Node.js does that too, and takes no other authorities.
 */
function loadWebSocket(): typeof WebSocket {
  // A bundle that is an ES module has no `require` for the modules of Node.js that `ws` needs, unless it is global.
  const scope: { require?: unknown } = globalThis;
  const isLent = !("require" in scope);
  if (isLent) scope.require = builtin("node:module").createRequire(process.execPath);
  try {
    return require("ws-original");
  } finally {
    if (isLent) delete scope.require;
  }
}
