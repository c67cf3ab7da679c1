// A real node for one test, with services and a clock that the test moves.

import { env, randomUUID } from "#platform";
import { Client, type PublishOptions } from "../client.js";
import { AskError, RequestError } from "../errors.js";
import type { DataOf, EventType } from "../event.js";
import { Instance, type ServicesAnd, splitArguments } from "../instance.js";
import { type Json, stringify } from "../json.js";
import { type Logger, defaultLogger } from "../log.js";
import { dataOf, isTombstone } from "../payload.js";
import { type StepState, type StoredEvent, route } from "../protocol.js";
import type { Input, Output, Schema } from "../schema.js";
import type { AnyService } from "../service.js";
import { type ClientOptions, TEST_TOKEN } from "../settings.js";
import type { ServiceRef } from "../ticket.js";
import { type Duration, endsWithin, millis, sleep } from "../time.js";
import { START_MS, type TestServer, startServer } from "./server.js";
import { type FailStepOptions, TestProbe, type TestStep } from "./steps.js";

const REQUEST_MS = 120_000;
/** The real time that `advance` may take. Skipping an outage runs every retry in it. */
const ADVANCE_MS = 100_000;
const POLL_MS = 5;

export interface TestNodeOptions {
  /**
   * Calls each handler twice and discards the first outcome, as after a crash before the ack. A handler
   * whose external effects are not idempotent then fails its test.
   */
  repeatEveryEvent?: boolean;
  /**
   * Ends the attempt after each recorded step, as a crash would: the step never returns, no further step runs, and the
   * event is redelivered immediately. A handler that has side effects outside its steps then fails its test. A workflow
   * also crashes once at each wait and at its end.
   */
  crashAfterEachStep?: boolean;
  /**
   * The URL of a test database, with the tables from `tidings bridge outbox-sql`. The node clears any rows that earlier
   * tests left in those tables, then relays the outbox.
   */
  outbox?: string | undefined;
  /** The `tidings` command. Default: `TIDINGS_BIN`, or else the one on the `PATH`. */
  binary?: string;
  /** Default: warnings and errors on standard error. */
  logger?: Logger;
}

/** A dead-lettered event. */
export interface DeadLetter {
  service: string;
  topic: string;
  /** Such as `fatal`, `attempts_exhausted` or `undecodable`. */
  reason: string;
  /** The last error message. */
  message: string;
  attempts: number;
  event: StoredEvent;
  /** The stack trace of the last attempt, with its causes. */
  trace?: string;
  /** The recorded steps, oldest first. */
  steps?: { name: string; state: StepState; result?: Json; error?: string }[];
}

/** A test node and its client. Reading state or dead letters first waits until all due events are settled. */
export class TestNode extends Client implements AsyncDisposable {
  /** The address of the HTTP API and the dashboard. */
  readonly url: string;
  readonly #server: TestServer;
  readonly #options: ClientOptions;
  readonly #isRepeating: boolean;
  readonly #probe: TestProbe;
  readonly #hasOutbox: boolean;
  readonly #instances: Instance[] = [];
  /** The running calls of `ask`, with the ids of their requests. */
  readonly #asks = new Set<{ id: string }>();
  /** How far the node's clock is ahead of the real one. */
  #aheadMs = 0;

  constructor(
    server: TestServer,
    {
      logger = defaultLogger("warn"),
      repeatEveryEvent = false,
      crashAfterEachStep = false,
      outbox,
    }: TestNodeOptions,
  ) {
    // The variables of a real cluster must not reach a test.
    const options = { server: server.url, token: TEST_TOKEN, caFile: "", timeout: 30_000, logger };
    super(options);
    this.url = server.url;
    this.#server = server;
    this.#options = options;
    this.#isRepeating = repeatEveryEvent;
    this.#probe = new TestProbe(crashAfterEachStep);
    this.#hasOutbox = outbox !== undefined;
  }

  /** Starts services as another instance, such as a new version, and waits until they are ready. */
  async start(...services: AnyService[]): Promise<Instance> {
    const options = { ...this.#options, httpPort: null };
    const instance = new Instance(services, options, {
      isRepeating: this.#isRepeating,
      probe: this.#probe,
    });
    this.#instances.push(instance);
    if (await endsWithin(START_MS, instance.whenReady())) return instance;
    throw new Error(`the services are not ready after ${START_MS} ms; their log says why`);
  }

  /**
   * Asks like any client. After a timeout, the error also names any problems that the node reports. To test a timeout,
   * keep the promise, call {@link advance}, and then await the promise.
   */
  override async ask<Data extends Schema, Reply extends Schema>(
    service: ServiceRef,
    type: EventType<Data, Reply>,
    data: Input<Data>,
    options: PublishOptions = {},
  ): Promise<Output<Reply>> {
    const ask = { id: options.id ?? randomUUID() };
    this.#asks.add(ask);
    try {
      return await super.ask(service, type, data, { ...options, id: ask.id });
    } catch (error) {
      if (!(error instanceof AskError && error.outcome === "pending")) throw error;
      const message = error.message + (await this.#describeProblems());
      throw new AskError(message, error.outcome, error.eventId, error.offset, { cause: error });
    } finally {
      this.#asks.delete(ask);
    }
  }

  /**
   * Advances the clock, and handles each timer, deadline, scheduled event and retry on the way. Returns the new time.
   * The clock moves only after all in-flight calls to {@link ask} have stored their requests.
   */
  async advance(duration: Duration): Promise<Date> {
    for (const ask of [...this.#asks]) {
      while (this.#asks.has(ask) && !(await this.#isStored(ask.id))) await sleep(POLL_MS);
    }
    const body = stringify({ ms: millis(duration), wait_ms: ADVANCE_MS });
    const request = { method: "POST", path: "/v1/test/advance", body } as const;
    const { now_ms } = await this.transport.sendOnce<{ now_ms: number }>(request, REQUEST_MS);
    this.#aheadMs = now_ms - Date.now();
    return new Date(now_ms);
  }

  /** Waits until every event is settled or not yet due. */
  async settle(): Promise<void> {
    await this.advance(0);
  }

  /**
   * The data of all stored events of a type in order, including emitted events. Call {@link settle} first to wait for
   * the handlers. Only a node with an outbox first waits until it has relayed all rows and settled their events.
   */
  async published<E extends EventType>({ topic, type, data }: E): Promise<DataOf<E>[]> {
    if (this.#hasOutbox) await this.settle();
    const found: DataOf<E>[] = [];
    for (let from = ""; ;) {
      const path = route`/v1/topics/${topic}/events?limit=1000` + from;
      const page = await this.#get<{ events: StoredEvent[]; next: number }>(path).catch((error) => {
        // A topic is created with its first event.
        if (!(error instanceof RequestError && error.status === 404)) throw error;
      });
      if (!page?.events.length) return found;
      for (const event of page.events) {
        if (event.type === type && !isTombstone(event)) found.push(dataOf(event, data));
      }
      from = route`&from=${page.next}`;
    }
  }

  /** The first 1,000 dead letters of one service, or of all. */
  async deadLetters(service?: string | AnyService): Promise<DeadLetter[]> {
    await this.settle();
    const serviceName = typeof service === "object" ? service.name : service;
    const path = "/v1/dead?limit=1000" + (serviceName ? route`&service=${serviceName}` : "");
    const { dead_letters } = await this.#get<{ dead_letters: DeadLetter[] }>(path);
    return dead_letters;
  }

  /**
   * Simulates an outage: the steps with this name fail without running their calls, in all services and for all events.
   * It replaces any earlier outage for that name.
   *
   * ```ts
   * node.failStep("ship", { during: "10m" });
   * await node.publish(Placed, { orderId: "7" });
   * await node.advance("15m");
   * ```
   */
  failStep(name: string, options: FailStepOptions): void {
    this.#probe.fail(name, options);
  }

  /** The steps whose calls have started so far, in that order. Call {@link settle} first to wait for the handlers. */
  steps(): TestStep[] {
    return this.#probe.steps;
  }

  /** Returns how many times steps with this name have been called so far, across all events. */
  stepCalls(name: string): number {
    return this.steps().reduce((sum, step) => sum + (step.name === name ? step.nCalls : 0), 0);
  }

  /** Stops the services and the node, which deletes its data. */
  async stop(): Promise<void> {
    await Promise.all(this.#instances.map((instance) => instance.stop()));
    this.close();
    await this.#server.stop();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  protected override nowMs(): number {
    return Date.now() + this.#aheadMs;
  }

  protected override beforeRead(): Promise<void> {
    return this.settle();
  }

  async #isStored(id: string): Promise<boolean> {
    try {
      await this.#get(route`/v1/events/${id}?related=false`);
      return true;
    } catch (error) {
      if (error instanceof RequestError && error.status === 404) return false;
      throw error;
    }
  }

  /** A line for each problem of `tidings status`, which a test has no other way to show. */
  async #describeProblems(): Promise<string> {
    type Status = { problems: { title: string; error: string | null }[] };
    const status = await this.#get<Status>("/v1/status").catch(() => undefined);
    return (status?.problems ?? [])
      .map(({ title, error }) => (error ? `\n  ${title}: ${error}` : `\n  ${title}`))
      .join("");
  }

  #get<T>(path: string): Promise<T> {
    return this.transport.sendOnce({ method: "GET", path }, REQUEST_MS);
  }
}

/**
 * Starts the real `tidings` binary with an empty directory, and these services in this process.
 *
 * ```ts
 * await using node = await testNode(ordering, { repeatEveryEvent: true });
 * await node.publish(Placed, { orderId: "7" });
 * await node.advance("2m");
 * assert.equal((await node.published(Confirmed)).length, 1);
 * ```
 */
export async function testNode(...args: ServicesAnd<TestNodeOptions>): Promise<TestNode> {
  const [services, options] = splitArguments<TestNodeOptions>(args);
  const node = new TestNode(
    await startServer(options.binary ?? (env.TIDINGS_BIN || "tidings"), options.outbox),
    options,
  );
  try {
    if (services.length > 0) await node.start(...services);
    return node;
  } catch (error) {
    await node.stop();
    throw error;
  }
}
