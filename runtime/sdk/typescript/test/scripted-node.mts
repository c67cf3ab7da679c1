// An HTTP server that grants chosen leases and fails in chosen ways, which a real node cannot be told to do.

import { once } from "node:events";
import { type IncomingHttpHeaders, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { type AnyService, type InstanceOptions, start } from "tidings";
import { recordingLogger, until } from "./support.mts";

type Request = { path: string; headers: IncomingHttpHeaders; body: any };
type Response = [status: number, body: unknown];

export function problem(status: number, detail: string): Response {
  return [status, { code: "T0000", retry: status < 500 ? "never" : "same", detail }];
}

/** An event of the type `Add`. */
export function add(key: string, by: unknown, fields: object = {}): object {
  return { topic: "counts", type: "add.v1", key, data: { key, by }, ...fields };
}

export class ScriptedNode {
  url = "";
  leaseMs = 60_000;
  readonly logger = recordingLogger();
  readonly requests: Request[] = [];
  /** The accepted outcomes, by offset. */
  readonly outcomes: any[] = [];
  /** The offsets of the events whose handlers were reported to go on after their timeouts. */
  readonly overdue: number[] = [];
  intercept: (request: Request) => Response | "hang" | false = () => false;
  readonly #leases: object[][] = [];
  readonly #instances: { stop(): Promise<void> }[] = [];
  #nEvents = 0;
  #isDraining = false;

  static async listen(t: TestContext): Promise<ScriptedNode> {
    const node = new ScriptedNode();
    const server = createServer(async (incoming, outgoing) => {
      const body = JSON.parse((await text(incoming).catch(() => "")) || "{}");
      const request = { path: incoming.url!, headers: incoming.headers, body };
      node.requests.push(request);
      const response = node.intercept(request) || [200, await node.#answer(request)];
      if (response !== "hang") outgoing.writeHead(response[0]).end(JSON.stringify(response[1]));
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    node.url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    t.after(async () => {
      await Promise.all(node.#instances.map((instance) => instance.stop()));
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

  /** Gives each event a run of its own, so that no slow event gives another one back. */
  grantApart(...events: object[]): void {
    this.grant(...events.map((event, run) => ({ ...event, run })));
  }

  /** Waits until each granted event has an outcome, and returns their names. */
  async settled(): Promise<string[]> {
    await until(() => this.outcomes.filter(Boolean).length === this.#nEvents);
    return this.outcomes.map(({ outcome }) => outcome);
  }

  async #answer({ path, body }: Request): Promise<object> {
    for (const outcome of body.outcomes ?? []) {
      if (outcome.outcome === "overdue") this.overdue.push(outcome.offset);
      else this.outcomes[outcome.offset] = outcome;
    }
    this.#isDraining ||= body.state === "draining";
    if (!path.endsWith("/lease")) return { offset: 0 };
    const end = Date.now() + Math.min(body.wait_ms, 50);
    await until(() => this.#leases.length > 0 || this.#isDraining || Date.now() >= end);
    const events = this.#leases.shift() ?? [];
    const lease = events.length > 0 && {
      lease: `l${this.requests.length}`,
      expires_in_ms: this.leaseMs,
    };
    return { instance: "i1", group: "counter", now_ms: Date.now(), events, ...lease };
  }
}
