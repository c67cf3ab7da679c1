// The link of Node.js, Bun and Deno: one socket for new requests, or plain HTTP where the upgrade does not pass.

import type { Link, LinkListener, Request } from "../link.js";
import type { Access, Settings } from "../settings.js";
import { monotonicMs } from "../time.js";
import { HttpLink } from "./http.js";
import { Socket, type SocketOwner } from "./socket.js";

/** How long plain HTTP is used after a proxy has refused the upgrade. */
const FALLBACK_MS = 300_000;
/** The same after an answer that a proxy also gives while its nodes are down. */
const OUTAGE_FALLBACK_MS = 1_000;
/** A head of more than 16 KiB would close the socket. Over HTTP, only its own request fails. */
const PATH_CHARS_MAX = 15_000;

export function openLink(url: string, settings: Settings, listener: LinkListener): Link {
  return new (settings.transport === "http" ? HttpLink : SocketLink)(url, listener);
}

class SocketLink implements Link, SocketOwner {
  drainedAt = -Infinity;
  /** The current socket, and earlier ones that still have open requests. */
  readonly sockets = new Set<Socket>();
  #current: Socket | undefined;
  readonly #http: HttpLink;
  #httpUntil = -Infinity;
  /** Whether plain HTTP has succeeded since the last attempt to upgrade. */
  #hasHttpWorked = false;

  constructor(
    readonly url: string,
    readonly listener: LinkListener,
  ) {
    this.#http = new HttpLink(url, listener);
  }

  exchange(request: Request, access: Access, timeoutMs: number): Promise<unknown> {
    const now = monotonicMs();
    const fitsSocket = request.path.startsWith("/v1/") && request.path.length <= PATH_CHARS_MAX;
    if (now < this.#httpUntil || !fitsSocket)
      return this.exchangeOverHttp(request, access, timeoutMs);
    if (!this.#current?.takes(access, now)) {
      this.#current?.retire();
      this.#current = new Socket(this, access);
    }
    return this.#current.exchange(request, now, timeoutMs);
  }

  async exchangeOverHttp(request: Request, access: Access, timeoutMs: number): Promise<unknown> {
    const body = await this.#http.exchange(request, access, timeoutMs);
    this.#hasHttpWorked = true;
    return body;
  }

  onUpgraded(): void {
    this.#hasHttpWorked = false;
  }

  onNotUpgraded(status: number): void {
    const mayBeOutage = (status >= 500 || status === 404) && !this.#hasHttpWorked;
    this.#hasHttpWorked = false;
    this.#httpUntil = monotonicMs() + (mayBeOutage ? OUTAGE_FALLBACK_MS : FALLBACK_MS);
    if (mayBeOutage) return;
    this.listener.warn(
      `${this.url} does not pass WebSockets, so each request takes plain HTTP and more CPU time; let the proxy pass the headers Upgrade and Connection for /v1/socket, or set TIDINGS_CLIENT__TRANSPORT=http`,
    );
  }

  endSubscriptions(): void {
    this.#current?.endSubscriptions();
  }

  close(): void {
    for (const socket of this.sockets) socket.end(new Error("the client was closed"));
    this.#http.close();
  }
}
