// A server with the socket and plain HTTP that grants chosen events and fails in chosen ways, which a real node cannot be told to do.

import { once } from "node:events";
import { type IncomingHttpHeaders, type IncomingMessage, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { type AnyService, type InstanceOptions, start } from "tidings";
import { WebSocket, WebSocketServer } from "ws";
import { recordingLogger, until } from "./support.mts";

/** A request on a socket also has the `socket` and the `head` of its message, and a native frame has its route as `path`. */
type Request = {
  path: string;
  headers: IncomingHttpHeaders;
  body: any;
  socket?: WebSocket;
  head?: any;
};
type Leased = { token: string };
type Response = [status: number, body: unknown];

const ROUTES: Record<string, string> = {
  subscribe: "lease",
  report: "report",
  open_steps: "steps/open",
  record_step: "steps",
};

const STALE = problem(410, "the lease has ended", "T0312");

function pathOf({ op, path, service, topic, reply_from, wait_ms }: any): string {
  if (!op) return path;
  if (op !== "publish") return `/v1/services/${service}/${ROUTES[op]}`;
  return `/v1/topics/${topic}/events${reply_from ? `?reply_from=${reply_from}&wait_ms=${wait_ms}` : ""}`;
}

/** Whether a lease request or subscription replaces an earlier one. */
function replaces({ path, body }: Request, earlier: Request): boolean {
  const isSameService = path === earlier.path && body.client.id === earlier.body.client.id;
  return isSameService && body.sequence > earlier.body.sequence;
}

/** The offset of a token's event. */
export function offsetOf(token: string): number {
  return Number.parseInt(token);
}

export function problem(status: number, detail: string, code = "T0000"): Response {
  return [status, { code, retry: status < 500 ? "never" : "same", detail }];
}

/** An event of the type `Add`. */
export function add(key: string, by: unknown, fields: object = {}): object {
  return { topic: "counts", type: "add.v1", key, data: { key, by }, ...fields };
}

export class ScriptedNode {
  url = "";
  /** How far the clock of the steps is ahead. */
  aheadMs = 0;
  isCancelling = false;
  leaseMs = 60_000;
  instance = "i1";
  isCatchingUp = false;
  readonly logger = recordingLogger();
  readonly requests: Request[] = [];
  /** The accepted outcomes, by offset. */
  readonly outcomes: any[] = [];
  /** The offsets of the events whose handlers were reported to go on after their timeouts. */
  readonly overdue: number[] = [];
  intercept: (request: Request) => Response | "hang" | false = () => false;
  /** A response refuses the upgrade to a socket. */
  interceptUpgrade: (upgrade: IncomingMessage) => Response | false = () => false;
  nUpgrades = 0;
  /** All sockets that were opened. */
  readonly sockets: WebSocket[] = [];
  readonly cancelled: Request[] = [];
  /** The recorded steps, by offset. */
  readonly steps: any[][] = [];
  /** The latest token of each event, by offset. */
  readonly tokens: string[] = [];
  readonly stale = new Set<string>();
  readonly #grants: Leased[][] = [];
  /** The grants that may not have arrived, with their requests. */
  readonly #sent = new Map<Leased[], Request>();
  /** The open subscription or lease request of each service, by path. */
  readonly #waiting = new Map<string, Request>();
  readonly #instances: { stop(): Promise<void> }[] = [];
  #nEvents = 0;
  #nTokens = 0;

  static async listen(t: TestContext, server = createServer()): Promise<ScriptedNode> {
    const node = new ScriptedNode();
    server.on("request", async (incoming, outgoing) => {
      const body = JSON.parse((await text(incoming).catch(() => "")) || "{}");
      const request = { path: incoming.url!, headers: incoming.headers, body };
      outgoing.on("close", () => node.#endWait(request));
      const response = await node.#respond(request);
      if (response !== "hang") outgoing.writeHead(response[0]).end(JSON.stringify(response[1]));
    });
    const sockets = new WebSocketServer({ noServer: true });
    server.on("upgrade", (upgrade, connection, rest) => {
      node.nUpgrades += 1;
      const refusal = node.interceptUpgrade(upgrade);
      if (!refusal)
        return sockets.handleUpgrade(upgrade, connection, rest, (socket) =>
          node.#serve(socket, upgrade),
        );
      const body = JSON.stringify(refusal[1]);
      connection.on("error", () => {});
      connection.end(`HTTP/1.1 ${refusal[0]} No\r\ncontent-length: ${body.length}\r\n\r\n${body}`);
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    node.url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    t.after(async () => {
      await Promise.all(node.#instances.map((instance) => instance.stop()));
      for (const socket of node.sockets) socket.terminate();
      server.close().closeAllConnections();
    });
    return node;
  }

  start(service: AnyService, options: InstanceOptions = {}) {
    const instance = start(service, { server: this.url, logger: this.logger, ...options });
    this.#instances.push(instance);
    return instance;
  }

  /** The subscriptions and lease requests. */
  get subscriptions(): Request[] {
    return this.requests.filter(({ body }) => body.plan);
  }

  /** The reports that name running events. */
  get heartbeats(): Request[] {
    return this.requests.filter(({ body }) => body.running?.length > 0);
  }

  grant(...events: object[]): void {
    this.#grants.push(events.map((event) => this.#leased(this.#nEvents++, event)));
    this.#pushGrants();
  }

  /** Grants an earlier event with a new token, and forgets its outcome. */
  grantAgain(offset: number, event: object): void {
    delete this.outcomes[offset];
    this.#grants.push([this.#leased(offset, event)]);
    this.#pushGrants();
  }

  /** Pushes to a subscription, even if that has ended. */
  push({ socket, head, body }: Request, events: object[] = []): void {
    socket!.send(`{"push":${head.id}}\n${JSON.stringify(this.#lease(body, events))}`);
  }

  /** Cuts all sockets, and gives every request this response until the returned function is called. */
  gap(response: Response): () => void {
    this.intercept = this.interceptUpgrade = () => response;
    for (const socket of this.sockets) socket.terminate();
    return () => void (this.intercept = this.interceptUpgrade = () => false);
  }

  notify(notice: string, body: object = {}): void {
    this.sockets.at(-1)!.send(`${JSON.stringify({ notice })}\n${JSON.stringify(body)}`);
  }

  /** Gives each event a run of its own, so that no slow event gives another one back. */
  grantApart(...events: object[]): void {
    this.grant(...events.map((event, run) => ({ ...event, run })));
  }

  /** Waits until each granted event has an outcome, and returns their names. */
  async settled(): Promise<string[]> {
    await until(() => this.outcomes.filter(Boolean).length === this.#nEvents);
    return this.outcomes.map(({ outcome }) => outcome);
  }

  #serve(socket: WebSocket, upgrade: IncomingMessage): void {
    const prefix = upgrade.url!.replace(/\/v1\/socket$/, "");
    this.sockets.push(socket);
    socket
      .on("error", () => {})
      .on("message", async (message) => {
        const [line, body] = message.toString().split("\n");
        const head = JSON.parse(line!);
        if ("cancel" in head) {
          const request = this.requests.find(
            (it) => it.socket === socket && it.head.id === head.cancel,
          )!;
          this.cancelled.push(request);
          this.#endWait(request);
          return;
        }
        const headers = { ...upgrade.headers, ...head.headers };
        const response = await this.#respond({
          path: prefix + pathOf(head),
          headers,
          body: JSON.parse(body || "{}"),
          socket,
          head,
        });
        if (response !== "hang")
          socket.send(`{"id":${head.id},"status":${response[0]}}\n${JSON.stringify(response[1])}`);
      });
  }

  async #respond(request: Request): Promise<Response | "hang"> {
    this.requests.push(request);
    return this.intercept(request) || this.#answer(request);
  }

  /** Small pages make most replays read several. */
  #open(offset: number, from = 0): object {
    const steps = this.steps[offset] ?? [];
    const end = from + Math.max(2, Math.floor(steps.length / 3));
    return {
      key_prefix: `p${offset}`,
      steps: steps.slice(from, end),
      next_step: end < steps.length ? end : undefined,
      now_ms: Date.now() + this.aheadMs,
      cancelling: this.isCancelling,
    };
  }

  #record(offset: number, { after_failure, ...step }: any): object {
    const steps = this.steps[offset] ?? [];
    const earlier = steps.find(({ name }) => name === step.name);
    if (earlier && !["running", "retrying"].includes(earlier.state)) return { step: earlier };
    for (const other of steps)
      if (after_failure && ["failed", "cancelled"].includes(other.state)) other.handled = true;
    const record = { state: "succeeded", ...step, attempt: 1 };
    this.steps[offset] = earlier ? steps.with(steps.indexOf(earlier), record) : [...steps, record];
    return {};
  }

  #leased(offset: number, event: object) {
    const token = (this.tokens[offset] = `${offset}-${this.#nTokens++}`);
    return { token, offset, id: `e${offset}`, attempt: 1, fence: 1, run: 0, ...event };
  }

  #lease({ holding = [], plan }: Request["body"], events: object[]): object {
    return {
      instance: this.instance,
      service: "counter",
      now_ms: Date.now(),
      expires_in_ms: this.leaseMs,
      is_catching_up: plan.broadcast && this.isCatchingUp,
      fenced: holding.filter((token: string) => this.stale.has(token)),
      events,
    };
  }

  #hasGrantFor(request: Request): boolean {
    const isOpen = this.#waiting.get(request.path) === request;
    return isOpen && request.body.max_events > 0 && this.#grants.length > 0;
  }

  #takeGrant(request: Request): Leased[] {
    const events = this.#grants.shift()!;
    this.#sent.set(events, request);
    return events;
  }

  /** On a busy machine, a client may give up a request whose grant is on its way. A real node redelivers that too. */
  #requeueLostGrants(latest: Request): void {
    const lost: Leased[][] = [];
    for (const [events, request] of this.#sent) {
      if (!replaces(latest, request)) continue;
      this.#sent.delete(events);
      const { token } = events[0]!;
      const isReported = ({ body }: Request) =>
        body.outcomes?.some((it: Leased) => it.token === token);
      if (!latest.body.holding.includes(token) && !this.requests.some(isReported))
        lost.push(events);
    }
    this.#grants.unshift(...lost);
  }

  #pushGrants(): void {
    for (const request of this.#waiting.values()) {
      while (request.socket?.readyState === WebSocket.OPEN && this.#hasGrantFor(request))
        this.push(request, this.#takeGrant(request));
    }
  }

  #endWait(request: Request): void {
    if (this.#waiting.get(request.path) === request) this.#waiting.delete(request.path);
  }

  async #subscribe(request: Request): Promise<Response | "hang"> {
    const isLate = this.subscriptions.some((other) => replaces(other, request));
    if (isLate || !request.body.sequence) return [200, this.#lease(request.body, [])];
    this.#requeueLostGrants(request);
    this.#waiting.set(request.path, request);
    if (request.socket) {
      if (request.head.op !== "subscribe") return problem(400, "use a subscribe frame");
      this.push(request);
      this.#pushGrants();
      return "hang";
    }
    const end = Date.now() + Math.min(request.body.wait_ms, 50);
    await until(() => this.#hasGrantFor(request) || Date.now() >= end);
    return [
      200,
      this.#lease(request.body, this.#hasGrantFor(request) ? this.#takeGrant(request) : []),
    ];
  }

  #report({ outcomes = [], running = [] }: Request["body"]): Response {
    const tokens: string[] = [...outcomes, ...running].map(({ token }) => token);
    const fenced = tokens.filter((token) => this.stale.has(token));
    if (fenced.length > 0 && fenced.length === tokens.length) return STALE;
    for (const outcome of outcomes) {
      const offset = offsetOf(outcome.token);
      if (fenced.includes(outcome.token)) continue;
      if (outcome.outcome === "overdue") this.overdue.push(offset);
      else this.outcomes[offset] = outcome;
    }
    return [200, { now_ms: Date.now(), fenced }];
  }

  async #answer(request: Request): Promise<Response | "hang"> {
    const { path, body } = request;
    if (path.endsWith("/lease")) return this.#subscribe(request);
    if (path.endsWith("/report")) return this.#report(body);
    if (this.stale.has(body.token)) return STALE;
    if (path.endsWith("/steps/open"))
      return [200, this.#open(offsetOf(body.token), body.from_step)];
    if (path.endsWith("/steps")) return [200, this.#record(offsetOf(body.token), body.step)];
    return [200, { offset: 0 }];
  }
}
