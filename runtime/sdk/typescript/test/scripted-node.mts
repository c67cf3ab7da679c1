// A server with the socket and plain HTTP that grants chosen leases and fails in chosen ways, which a real node cannot be told to do.

import { once } from "node:events";
import { type IncomingHttpHeaders, type IncomingMessage, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { type AnyService, type InstanceOptions, start } from "tidings";
import { type WebSocket, WebSocketServer } from "ws";
import { recordingLogger, until } from "./support.mts";

/** A request on a socket also has the `socket` and the `head` of its message. */
type Request = {
  path: string;
  headers: IncomingHttpHeaders;
  body: any;
  socket?: WebSocket;
  head?: any;
};
type Response = [status: number, body: unknown];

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
  /** The id of the latest lease of each event, by offset. */
  readonly leaseOf: string[] = [];
  readonly #leases: { offset: number; [field: string]: unknown }[][] = [];
  readonly #instances: { stop(): Promise<void> }[] = [];
  #nEvents = 0;
  #isDraining = false;

  static async listen(t: TestContext, server = createServer()): Promise<ScriptedNode> {
    const node = new ScriptedNode();
    server.on("request", async (incoming, outgoing) => {
      const body = JSON.parse((await text(incoming).catch(() => "")) || "{}");
      const response = await node.#respond({
        path: incoming.url!,
        headers: incoming.headers,
        body,
      });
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

  grant(...events: object[]): void {
    const complete = (event: object) => {
      const offset = this.#nEvents++;
      return { offset, id: `e${offset}`, attempt: 1, fence: 1, run: 0, ...event };
    };
    this.#leases.push(events.map(complete));
  }

  /** Grants an earlier event again, and forgets its outcome. */
  grantAgain(offset: number, event: object): void {
    delete this.outcomes[offset];
    this.#leases.push([{ offset, id: `e${offset}`, attempt: 1, fence: 1, run: 0, ...event }]);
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
          this.cancelled.push(
            this.requests.find((it) => it.socket === socket && it.head.id === head.cancel)!,
          );
          return;
        }
        const headers = { ...upgrade.headers, ...head.headers };
        const response = await this.#respond({
          path: prefix + head.path,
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
    return this.intercept(request) || [200, await this.#answer(request)];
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

  async #answer({ path, body }: Request): Promise<object> {
    for (const outcome of body.outcomes ?? []) {
      if (outcome.outcome === "overdue") this.overdue.push(outcome.offset);
      else this.outcomes[outcome.offset] = outcome;
    }
    this.#isDraining ||= body.state === "draining";
    if (path.endsWith("/steps/open")) return this.#open(body.offset, body.from_step);
    if (path.endsWith("/steps")) return this.#record(body.offset, body.step);
    if (!path.endsWith("/lease")) return { offset: 0 };
    const end = Date.now() + Math.min(body.wait_ms, 50);
    await until(() => this.#leases.length > 0 || this.#isDraining || Date.now() >= end);
    const events = this.#leases.shift() ?? [];
    const lease = events.length > 0 && {
      lease: `l${this.requests.length}`,
      expires_in_ms: this.leaseMs,
    };
    if (lease) for (const { offset } of events) this.leaseOf[offset] = lease.lease;
    return { instance: "i1", service: "counter", now_ms: Date.now(), events, ...lease };
  }
}
