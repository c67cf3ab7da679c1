// Publishes events, asks for replies, and reads and watches keys.

import { ClientHistory, type CommittedHistory } from "./committed-history.js";
import { ClientMap, type CommittedMap } from "./committed-map.js";
import { eventHandledWith, isInHandler } from "./context.js";
import { limitOf } from "./entries.js";
import { AskError, AskedByHandler, DataError, RequestError } from "./errors.js";
import {
  type EventFields,
  type EventType,
  type RawEvent,
  encodeEvent,
  encodeRaw,
  newEventId,
} from "./event.js";
import type { HistoryType } from "./history.js";
import { type Json, stringify } from "./json.js";
import { type Key, keyText, prefixText } from "./key.js";
import type { Request } from "./link.js";
import type { MapType } from "./map.js";
import { Permits } from "./permits.js";
import * as outbox from "./postgres/outbox.js";
import {
  type CancelResponse,
  type KeyPage,
  type KeyState,
  type NewEvent,
  PAGE_ITEMS_MAX,
  type PublishResponse,
  type RunResponse,
  type StoredState,
  entriesRequest,
  route,
} from "./protocol.js";
import { Registry } from "./registry.js";
import { type Input, type Output, type Schema, decode } from "./schema.js";
import { type ClientOptions, Settings } from "./settings.js";
import { type HasState, StateDecoder } from "./state-decoder.js";
import { type ServiceRef, nameOf } from "./ticket.js";
import { type Duration, endsWithin, millis, monotonicMs, optionalMillis } from "./time.js";
import { injectTrace } from "./tracing.js";
import { Transport } from "./transport.js";
import { type StateUpdate, type Update, decodeUpdate } from "./update.js";
import { WatchPool } from "./watch-pool.js";
import { type WatchOptions, Watcher } from "./watcher.js";
import { type ResultOf, RunHandle, hasFinished } from "./workflow/handle.js";

/** An `ask` waits in parts of this length, so that it notices a node that hangs. */
const ASK_WAIT_MS = 2_000;
/** The time after the deadline of an `ask` in which the node can still say that the event is stored. */
const ASK_GRACE_MS = 1_000;
/** How long a node waits until an event is settled. */
const STATE_WAIT_MS = 3_000;
/** A node takes only so many open requests on a socket, and only so many connections of one client. */
const PUBLISHES_MAX = 128;
const WAITS_MAX = 512;

/** A loop over keys may end early, so its first page is small. */
const FIRST_KEYS = 100;

const NO_SUCH_TOPIC = "T0122";
const NOT_FOUND = "T0301";
const NOT_YET = "T0310";

/** Options that every call accepts. */
export interface CallOptions {
  /** How long the call may take, including retries. Default: the client's `timeout`. */
  timeout?: Duration | undefined;
  /** Aborts the call. Its events may still be stored. */
  signal?: AbortSignal | undefined;
}

export interface PublishOptions extends EventFields, CallOptions {}

export interface WithinOptions extends EventFields {
  /** An open `pg`, postgres.js, Drizzle, Kysely or Prisma transaction, or a `Queryable` for any other driver. */
  within: object;
}

/** When a scheduled event is published. */
export type ScheduleTime = { at: Date; delay?: never } | { delay: Duration; at?: never };

/** A stored event. */
export interface Published {
  id: string;
  topic: string;
  offset: number;
  /** The topic already had this ID, perhaps because this call was retried. `offset` refers to the original event. */
  isDuplicate: boolean;
}

/** A scheduled event. */
export interface Scheduled {
  id: string;
  time: Date;
  /** An event with this ID was already scheduled. `time` refers to that event. */
  isDuplicate: boolean;
}

/** The result of a cancellation. */
export interface Cancelled {
  /**
   * With `too_late`, nothing was cancelled, for example because the handler had already finished. With `outbox_behind`,
   * nothing was cancelled and the event may still be in an outbox. With `cancelling`, an event has recorded steps, and
   * stays unsettled while its handler compensates. If that handler succeeds instead, its result is committed.
   */
  outcome: "cancelled" | "cancelling" | "too_late" | "outbox_behind";
  /** The number of cancelled events. */
  count: number;
  /** Whether a handler was interrupted. Some of its side effects may have happened. */
  wasRunning: boolean;
  /** How many of the key's events and open ask requests continue because they are not `cancellable`. */
  refused: number;
  /** How many of the `refused` requests were sent to other cells. Cancel those by their own keys. */
  inOtherCells: number;
  /**
   * The number of cancelling events and requests that already have a failed step. If the handler caught that
   * failure, its later steps may be a compensation, so they all run unless an operator forces the cancellation.
   */
  mayContinue: number;
  /**
   * An outbox is paused, failing or behind, so matching rows in it were not cancelled. Retry the cancellation once it
   * has caught up.
   */
  isOutboxBehind: boolean;
}

export interface CancelOptions extends CallOptions {
  /** The topic in which to look up an ID. With a key, only events in this topic are cancelled. */
  topic?: string | undefined;
  /** Settles events with steps immediately, without compensation. Only an operator of the service may set it. */
  force?: boolean | undefined;
  /** Spares one event, such as the newer job that replaces the others. */
  except?: Pick<Published, "topic" | "offset"> | undefined;
}

/** A request that is in the log. An {@link AskError} has these fields. */
export interface StoredRequest {
  readonly eventId: string;
  readonly offset: number;
}

export interface StatesOptions extends CallOptions {
  /** A key prefix, or the leading fields of a composite key. */
  prefix?: Key | undefined;
  /** The maximum number of keys to return. Default: all. */
  limit?: number | undefined;
}

/** The events of one call, which each of its requests repeats. */
interface Publication {
  topic: string;
  ids: string[];
  request: Request;
  deadline: number;
  /** The registration of their schema, if it still runs. */
  offer: Promise<void> | undefined;
  /** Their type, unless they are raw. */
  type?: EventType;
}

/** The wait for the reply to a stored request. */
interface ReplyWait extends StoredRequest {
  serviceName: string;
  topic: string;
  deadline: number;
  signal: AbortSignal | undefined;
}

/**
 * A connection to the cluster. Create one for the whole program; while idle, it does not keep the process alive.
 *
 * Each event is assigned an ID, so a failed request can be retried on the next node without creating a duplicate.
 * Retries stop if the cluster may have forgotten that ID. All methods reject with a `DataError` for a value that does
 * not match its schema, and with a `RequestError` if a node rejects the request or the timeout expires.
 */
export class Client {
  protected readonly transport: Transport;
  readonly #registry: Registry;
  readonly #states: StateDecoder;
  readonly #watchers: WatchPool;
  readonly #publishes = new Permits(PUBLISHES_MAX);
  /** Apart from the publishes, because the handler that is waited for may have to publish. */
  readonly #waits = new Permits(WAITS_MAX);

  constructor(options: ClientOptions = {}) {
    this.transport = new Transport(new Settings(options));
    this.#registry = new Registry(this.transport);
    this.#states = new StateDecoder(this.transport);
    this.#watchers = new WatchPool(this.transport.settings);
  }

  /**
   * Writes an event to the outbox, and returns its ID. The event is published if the transaction commits. This works
   * even if no node is reachable. The relay drops an event with the same ID and content as a recent one.
   *
   * @throws {TransactionError} if `within` is not in a transaction, or its database has no outbox.
   */
  publish<Data extends Schema>(
    type: EventType<Data>,
    data: Input<Data>,
    options: WithinOptions,
  ): Promise<string>;
  /** Publishes an event, and resolves when it is on disk. Concurrent calls are not ordered. */
  publish<Data extends Schema>(
    type: EventType<Data>,
    data: Input<Data>,
    options?: PublishOptions,
  ): Promise<Published>;
  async publish(
    type: EventType,
    data: unknown,
    options: PublishOptions | WithinOptions = {},
  ): Promise<Published | string> {
    const event = encodeEvent(type, data, options);
    if ("within" in options) return this.#writeToOutbox(type, event, options.within);
    const publication = this.#prepare(type, [event], options);
    return publishedOf(publication, await this.#store(publication));
  }

  /** Publishes any JSON or bytes to any topic. Only the node validates it. */
  async publishRaw(topic: string, event: RawEvent, options: CallOptions = {}): Promise<Published> {
    const publication = this.#publication(topic, [encodeRaw(topic, event)], options);
    return publishedOf(publication, await this.#store(publication));
  }

  /** Publishes events atomically and in order. They may total 1 MiB. `ids` provides one ID per event. */
  async publishAll<Data extends Schema>(
    type: EventType<Data>,
    data: readonly Input<Data>[],
    options: Omit<PublishOptions, "id"> & { ids?: readonly string[] } = {},
  ): Promise<Published[]> {
    const { ids, headers } = options;
    if (ids && ids.length !== data.length)
      throw new RangeError(`got ${ids.length} IDs for ${data.length} events`);
    if (data.length === 0) return [];
    const events = data.map((one, index) => encodeEvent(type, one, { id: ids?.[index], headers }));
    const publication = this.#prepare(type, events, options);
    publication.request.contentType = "application/x-ndjson";
    publication.request.frame += ',"batch":true';
    const response = await this.#store(publication);
    return publication.ids.map((id, index) => {
      const { offset = response.first_offset + index, duplicate = false } =
        response.events?.[index] ?? {};
      return { id, topic: type.topic, offset, isDuplicate: duplicate };
    });
  }

  /**
   * Writes a scheduled event to the outbox, and returns its ID. It is scheduled if the transaction commits. A `delay`
   * counts from this call, on this machine's clock.
   *
   * @throws {TransactionError} if `within` is not in a transaction, or its database has no outbox.
   */
  schedule<Data extends Schema>(
    type: EventType<Data>,
    data: Input<Data>,
    options: WithinOptions & ScheduleTime,
  ): Promise<string>;
  /** Schedules an event to be published `at` a time or after a `delay`. Restarts never lose or duplicate it. */
  schedule<Data extends Schema>(
    type: EventType<Data>,
    data: Input<Data>,
    options: PublishOptions & ScheduleTime,
  ): Promise<Scheduled>;
  async schedule(
    type: EventType,
    data: unknown,
    options: (PublishOptions | WithinOptions) & ScheduleTime,
  ): Promise<Scheduled | string> {
    const event = encodeEvent(type, data, options);
    if ("within" in options) {
      event.deliver_at = (
        options.at ?? new Date(this.nowMs() + millis(options.delay))
      ).toISOString();
      return this.#writeToOutbox(type, event, options.within);
    }
    event.deliver_at = options.at ? options.at.toISOString() : `${millis(options.delay)}ms`;
    const publication = this.#prepare(type, [event], options);
    const { deliver_at, duplicate = false } = await this.#store(publication);
    return { id: publication.ids[0]!, time: new Date(deliver_at), isDuplicate: duplicate };
  }

  /**
   * Deletes a scheduled event, so that it is never published. The outcome is `too_late` if no such event is pending,
   * for example because it was already due. It is `outbox_behind` if the event may still be in an outbox, where it
   * cannot be cancelled. A credential can cancel only the events that it scheduled, or that its services emitted with a
   * delay.
   *
   * @throws {RequestError} if the ID exists in several topics and `topic` is not set. If its `retry` is `unknown`, the
   * event may have been cancelled.
   */
  async cancel(id: string, options: CallOptions & { topic?: string } = {}): Promise<Cancelled> {
    const { topic, signal } = options;
    const none: Cancelled = {
      outcome: "too_late",
      count: 0,
      wasRunning: false,
      refused: 0,
      inOtherCells: 0,
      mayContinue: 0,
      isOutboxBehind: false,
    };
    const path = route`/v1/scheduled/${id}` + (topic ? route`?topic=${topic}` : "");
    try {
      const response = await this.#send<CancelResponse>(
        { method: "DELETE", path, signal },
        this.#deadline(options),
      );
      const isOutboxBehind = response.is_outbox_behind ?? false;
      return { ...none, outcome: response.outcome, count: response.cancelled, isOutboxBehind };
    } catch (error) {
      // After an attempt without an answer, the event may be missing because that attempt has cancelled it.
      const isCertain = error instanceof RequestError && error.retry !== "unknown";
      if (isCertain && hasCode(error, NOT_FOUND)) return none;
      throw error;
    }
  }

  /**
   * Cancels a published event for one service, which then settles it without handling or dead-lettering it. If its
   * handler is running, `cx.signal` is aborted and its result is discarded. Cancelling is idempotent. An event with
   * recorded steps runs again so that its handler can compensate, and the outcome is `cancelling`.
   *
   * ```ts
   * const job = await client.publish(Export, { user: "ann" });
   * const { outcome } = await client.cancelEvent(exports, job);
   * ```
   *
   * @throws {RequestError} with status 403 if the handler is not `cancellable` and the caller is not an operator, and
   * with 404 if there is no such event.
   */
  cancelEvent(
    service: ServiceRef,
    event: Pick<Published, "topic" | "offset">,
    options?: Omit<CancelOptions, "topic">,
  ): Promise<Cancelled>;
  /** Cancels the event that has this ID in a topic. */
  cancelEvent(
    service: ServiceRef,
    id: string,
    options: CancelOptions & { topic: string },
  ): Promise<Cancelled>;
  cancelEvent(
    service: ServiceRef,
    event: string | Pick<Published, "topic" | "offset">,
    options: CancelOptions = {},
  ): Promise<Cancelled> {
    const target =
      typeof event === "string"
        ? { topic: options.topic, id: event }
        : { topic: event.topic, offset: event.offset };
    return this.#cancel(service, target, options);
  }

  /** Cancels all of a key's stored events that the service has not settled; see {@link cancelEvent}. */
  async cancelKey(service: ServiceRef, key: Key, options: CancelOptions = {}): Promise<Cancelled> {
    return this.#cancel(service, { key: keyText(key), topic: options.topic }, options);
  }

  /**
   * Publishes an event, and returns one service's reply once it is committed. The event is published once, however long
   * the wait takes. A retry with the same `id` returns the same reply, for up to ten minutes after that reply.
   *
   * @throws {AskError} if the event is stored, but was dead-lettered, failed in a workflow, was cancelled, expired, or
   * got no reply within the timeout.
   * @throws {RequestError} with status 429 if this caller still has too many open requests at the timeout. The message
   * names the limit.
   * @throws {AskedByHandler} in a handler, because waiting handlers could tie up every worker. Use `cx.ask` there.
   */
  async ask<Data extends Schema, Reply extends Schema>(
    service: ServiceRef,
    type: EventType<Data, Reply>,
    data: Input<Data>,
    options: PublishOptions = {},
  ): Promise<Output<Reply>> {
    const { serviceName, schema } = checkAsk(service, type);
    const publication = this.#prepare(type, [encodeEvent(type, data, options)], options);
    const { topic, ids, request, deadline } = publication;
    // The wait for the reply depends on the time that the schema leaves.
    if (publication.offer) await endsWithin((deadline - monotonicMs()) / 2, publication.offer);
    const waitMs = nextWaitMs(deadline);
    const path = request.path + route`?reply_from=${serviceName}&wait_ms=${waitMs}`;
    const frame = `${request.frame},"reply_from":${JSON.stringify(serviceName)},"wait_ms":${waitMs}`;
    let response = await this.#store({
      ...publication,
      offer: undefined,
      request: { ...request, path, frame, waitMs },
      deadline: deadline + ASK_GRACE_MS,
    });
    const { offset } = response;
    const wait = { serviceName, topic, eventId: ids[0]!, offset, deadline, signal: options.signal };
    if (response.outcome === "pending" && monotonicMs() < deadline)
      response = await this.#wait(wait);
    return replyOf(response, schema, wait);
  }

  /**
   * Waits for the reply to a stored request, without publishing anything. The request can come from another process
   * with the same credential. Resolves and rejects like {@link ask}.
   */
  async waitForReply<Reply extends Schema>(
    service: ServiceRef,
    type: EventType<Schema, Reply>,
    { eventId, offset }: StoredRequest,
    options: CallOptions = {},
  ): Promise<Output<Reply>> {
    const { serviceName, schema } = checkAsk(service, type);
    const deadline = this.#deadline(options);
    const wait = {
      serviceName,
      topic: type.topic,
      eventId,
      offset,
      deadline,
      signal: options.signal,
    };
    return replyOf(await this.#wait(wait), schema, wait);
  }

  /**
   * Publishes a workflow's start event, and returns a handle for its run. The event's `id` becomes the run's ID, so a
   * retry with the same `id` finds the same run, until a day after it ends. IDs must be unique per topic, not only per
   * key: the topic drops an event whose ID it has stored in the last ten minutes.
   *
   * ```ts
   * const run = await client.startWorkflow(approval, Claim, claim, { id: "claim-7" });
   * const isApproved = await run.result({ timeout: "1m" });
   * ```
   *
   * @throws {DataError} if the event has no key.
   * @throws {IdInUse} if an event with another type or key has recently used the ID.
   */
  async startWorkflow<Start extends EventType>(
    service: ServiceRef,
    type: Start,
    data: Input<Start["data"]>,
    options: PublishOptions = {},
  ): Promise<RunHandle<ResultOf<Start>>> {
    const event = encodeEvent(type, data, options);
    if (!event.key) throw new DataError(`${type.type} needs a key to start a workflow`);
    const publication = this.#prepare(type, [event], options);
    await this.#store(publication);
    return this.workflowRun(service, type, event.key, publication.ids[0]!);
  }

  /** Returns a handle to an existing run, which any process may have started. Does not send a request. */
  workflowRun<Start extends EventType>(
    service: ServiceRef,
    type: Start,
    key: Key,
    id: string,
  ): RunHandle<ResultOf<Start>> {
    const text = keyText(key);
    return new RunHandle(type, text, id, {
      read: (options, waits) =>
        this.#readRun(
          route`/v1/services/${nameOf(service)}/run/result?key=${text}&id=${id}`,
          options,
          waits,
        ),
      publish: (signal, data, options) => this.publish(signal, data, options),
      cancel: (options) => this.#cancel(service, { key: text, run: id }, options),
    });
  }

  /**
   * Waits until a service has handled, skipped or dead-lettered an event. For a broadcast service, use
   * `Instance.waitFor`.
   *
   * @throws {RequestError} after the timeout; the event is still stored, and will be handled. The status is 404 if the
   * service does not subscribe to the event.
   * @throws {AskedByHandler} in a handler, because waiting handlers could tie up every worker.
   */
  async waitFor(
    service: ServiceRef,
    event: Pick<Published, "topic" | "offset">,
    options: CallOptions = {},
  ): Promise<void> {
    if (isInHandler())
      throw new AskedByHandler(`a handler cannot wait for ${nameOf(service)}; use cx.ask`);
    const { signal } = options;
    const deadline = this.#deadline(options);
    for (;;) {
      // A broadcast service's name can change during the wait.
      const serviceName = nameOf(service);
      const path = route`/v1/services/${serviceName}/settled?event=${event.topic}@${event.offset}`;
      const request: Request = { method: "GET", path, signal, waitMs: STATE_WAIT_MS };
      try {
        await this.#send(request, deadline);
        return;
      } catch (error) {
        const isReplaced = hasCode(error, NOT_FOUND) && nameOf(service) !== serviceName;
        if (!(hasCode(error, NOT_YET) || isReplaced) || monotonicMs() >= deadline) throw error;
      }
    }
  }

  /**
   * Returns a key's committed state, or `undefined` if it has none. With `after`, it first waits until the service has
   * settled that event. Given a service name instead of a service, it returns plain JSON.
   */
  async state<State = Json>(
    service: string | HasState<State>,
    key: Key,
    options: CallOptions & { after?: Pick<Published, "topic" | "offset"> } = {},
  ): Promise<State | undefined> {
    const { after, signal } = options;
    const serviceName = nameOf(service);
    const query =
      route`?key=${keyText(key)}` + (after ? route`&after=${after.topic}@${after.offset}` : "");
    const path = route`/v1/services/${serviceName}/state` + query;
    const request: Request = { method: "GET", path, signal, waitMs: after ? STATE_WAIT_MS : 0 };
    await this.beforeRead();
    const deadline = this.#deadline(options);
    for (;;) {
      try {
        return this.#stateOf(service, await this.#send<KeyState>(request, deadline));
      } catch (error) {
        if (hasCode(error, NOT_YET) && monotonicMs() < deadline) continue;
        if (!hasCode(error, NOT_FOUND)) throw error;
        // A misspelled name has the same code, and must not look like a key without state.
        await this.#send(
          { method: "GET", path: route`/v1/services/${serviceName}`, signal },
          deadline,
        );
        return undefined;
      }
    }
  }

  /**
   * Yields a service's keys and their committed states, in byte order. A key that has only timers or entries has the
   * state `undefined`. Pages are fetched lazily, so the result is not a consistent snapshot. The `timeout` applies to
   * each page.
   *
   * ```ts
   * for await (const [key, order] of client.states(orders, { prefix: [seller] })) console.log(key, order);
   * ```
   */
  async *states<State = Json>(
    service: string | HasState<State>,
    options: StatesOptions = {},
  ): AsyncGenerator<[key: string, state: State | undefined], void> {
    const { prefix = "", signal } = options;
    const list = route`/v1/services/${nameOf(service)}/state/keys?prefix=${prefixText(prefix)}`;
    let nLeft = limitOf(options);
    let cursor: KeyPage["cursor"] | undefined;
    await this.beforeRead();
    while (nLeft > 0) {
      const limit = Math.min(nLeft, cursor ? PAGE_ITEMS_MAX : FIRST_KEYS);
      const path = list + route`&limit=${limit}` + (cursor ? route`&cursor=${cursor}` : "");
      const page = await this.#send<KeyPage>(
        { method: "GET", path, signal },
        this.#deadline(options),
      );
      for (const found of page.keys) yield [found.key, this.#stateOf(service, found)];
      nLeft -= page.keys.length;
      cursor = page.cursor;
      if (!cursor) return;
    }
  }

  /**
   * Reads the committed entries in one of a key's maps. The `timeout` applies to each request.
   *
   * ```ts
   * const oldest = await client.map(sellers, "ann", Open).range({ limit: 10 });
   * ```
   */
  map<Name, Value, State = Json>(
    service: string | HasState<State>,
    key: Key,
    type: MapType<Name, Value>,
    options: CallOptions = {},
  ): CommittedMap<Name, Value, State> {
    const place = { key: keyText(key), map: type.name };
    return new ClientMap(type, {
      read: async (selection) => {
        await this.beforeRead();
        const request = entriesRequest(nameOf(service), { ...place, ...selection });
        return this.#send({ ...request, signal: options.signal }, this.#deadline(options));
      },
      decodeState: (stored) => this.#states.decode(service, stored),
    });
  }

  /**
   * Reads or watches a key's history. The options apply to each request of `range` and `stateAt`.
   *
   * ```ts
   * const newest = await client.history(auctions, "lamp", Bids).range({ reverse: true, limit: 10 });
   * ```
   */
  history<Value, State = Json>(
    service: string | HasState<State>,
    key: Key,
    type: HistoryType<Value>,
    options: CallOptions = {},
  ): CommittedHistory<Value, State> {
    return new ClientHistory(type, {
      service: nameOf(service),
      key: keyText(key),
      get: async (path) => {
        await this.beforeRead();
        return this.#send({ method: "GET", path, signal: options.signal }, this.#deadline(options));
      },
      decodeState: (stored) => this.#states.decode(service, stored),
      watch: (options) => this.#watch(service, key, options, type),
    });
  }

  /**
   * Yields a key's current state, and then its latest state after each change. A slow loop skips states, but never gets
   * an older one. To get every change, watch the key's {@link history}.
   *
   * ```ts
   * for await (const { state } of client.watch(auctions, "lamp", { signal })) console.log(state);
   * ```
   *
   * It resumes after any outage, and ends when you leave the loop, abort `signal` or close the client. It throws only
   * if a node rejects the watch, or a value does not match its schema.
   */
  watch<State = Json>(
    service: string | HasState<State>,
    key: Key,
    options: WatchOptions = {},
  ): AsyncIterableIterator<StateUpdate<State>> {
    return this.#watch(service, key, options) as AsyncIterableIterator<StateUpdate<State>>;
  }

  /** Ends all watches, and closes the open connections. A later call opens new ones. */
  close(): void {
    this.#watchers.close();
    this.#registry.close();
    this.transport.close();
  }

  /** Runs before states, entries, changes or a run's status are read. */
  protected async beforeRead(): Promise<void> {}

  /** The time from which a delay in the outbox counts. */
  protected nowMs(): number {
    return Date.now();
  }

  async #writeToOutbox(type: EventType, event: NewEvent, within: object): Promise<string> {
    event.id ??= newEventId();
    injectTrace(event);
    this.#registry.offerUntilAnswered(type);
    this.#registry.check([type]);
    await outbox.write(within, outbox.toRows([event]));
    await this.#registry.waitBriefly();
    this.#registry.check([type]);
    return event.id;
  }

  #deadline({ timeout }: CallOptions): number {
    return monotonicMs() + (optionalMillis(timeout) ?? this.transport.settings.timeoutMs);
  }

  #stateOf<State>(service: string | HasState<State>, found: KeyState): State | undefined {
    const { version, state: value } = found;
    return version === null ? undefined : this.#states.decode(service, { version, value });
  }

  #watch<State, Value>(
    service: string | HasState<State>,
    key: Key,
    options: WatchOptions,
    history?: HistoryType<Value>,
  ): Watcher<Update<State, Value>> {
    const state = {
      stateCodec: typeof service === "string" ? undefined : service.stateCodec,
      decodeState: (stored: StoredState) => this.#states.decode(service, stored),
    };
    return new Watcher(options, {
      pool: this.#watchers,
      path: route`/v1/services/${nameOf(service)}/state/updates`,
      query: { key: keyText(key), only_state: !history },
      beforeRead: () => this.beforeRead(),
      decode: (update) => decodeUpdate(update, state, history),
    });
  }

  async #cancel(service: ServiceRef, target: object, options: CancelOptions): Promise<Cancelled> {
    // Without `except`, a node that needs no credentials takes a handler for an operator.
    const spared = options.except ?? (options.force ? undefined : eventHandledWith(this));
    const except = spared && { topic: spared.topic, offset: spared.offset };
    const path = route`/v1/services/${nameOf(service)}/cancellations`;
    const body = stringify({ ...target, except, force: options.force });
    const response = await this.#send<CancelResponse>(
      { method: "POST", path, body, signal: options.signal },
      this.#deadline(options),
    );
    return {
      outcome: response.outcome,
      count: response.cancelled,
      wasRunning: response.was_running ?? false,
      refused: response.refused ?? 0,
      inOtherCells: response.in_other_cells ?? 0,
      mayContinue: response.may_continue ?? 0,
      isOutboxBehind: response.is_outbox_behind ?? false,
    };
  }

  async #readRun(
    path: string,
    options: CallOptions,
    waits: boolean,
  ): Promise<RunResponse | undefined> {
    if (!waits) await this.beforeRead();
    const deadline = this.#deadline(options);
    try {
      for (;;) {
        const waitMs = waits ? nextWaitMs(deadline) : 0;
        const request: Request = {
          method: "GET",
          path: `${path}&wait_ms=${waitMs}`,
          waitMs,
          signal: options.signal,
        };
        const response = await this.#send<RunResponse>(request, deadline + ASK_GRACE_MS);
        if (!waits || hasFinished(response) || monotonicMs() >= deadline) return response;
      }
    } catch (error) {
      if (hasCode(error, NOT_FOUND)) return undefined;
      throw error;
    }
  }

  #publication(topic: string, events: NewEvent[], options: CallOptions): Publication {
    if ("within" in options)
      throw new TypeError("only publish and schedule take the within option");
    const ids: string[] = [];
    let body = "";
    for (const event of events) {
      ids.push((event.id ??= newEventId()));
      injectTrace(event);
      body += body ? `\n${stringify(event)}` : stringify(event);
    }
    const path = route`/v1/topics/${topic}/events`;
    const frame = `"op":"publish","topic":${JSON.stringify(topic)}`;
    const request: Request = { method: "POST", path, frame, body, signal: options.signal };
    return { topic, ids, request, deadline: this.#deadline(options), offer: undefined };
  }

  #prepare(type: EventType, events: NewEvent[], options: CallOptions): Publication {
    const publication = this.#publication(type.topic, events, options);
    publication.offer = this.#registry.offer(type);
    publication.type = type;
    return publication;
  }

  /** Waits by the position of the request, until it has an answer or the deadline has passed. */
  async #wait(wait: ReplyWait): Promise<PublishResponse> {
    const { serviceName, topic, eventId, offset, deadline, signal } = wait;
    for (;;) {
      const waitMs = nextWaitMs(deadline);
      const query = route`?reply_from=${serviceName}&id=${eventId}&wait_ms=${waitMs}`;
      const path = route`/v1/topics/${topic}/events/${offset}/reply` + query;
      const request: Request = { method: "GET", path, waitMs, signal };
      try {
        const response = await this.#send<PublishResponse>(request, deadline + ASK_GRACE_MS);
        if (response.outcome !== "pending" || monotonicMs() >= deadline) return response;
      } catch (cause) {
        if (!(cause instanceof RequestError)) throw cause;
        const message = `event ${eventId} is stored, but waiting for the reply from ${serviceName} failed`;
        // After `pending` a caller waits again, which a refusal would turn into an endless loop.
        const outcome = cause.isTransient ? "pending" : "unavailable";
        throw new AskError(`${message}: ${cause.message}`, outcome, eventId, offset, { cause });
      }
    }
  }

  async #store(publication: Publication): Promise<PublishResponse> {
    const { topic, ids, request, deadline, offer, type } = publication;
    // The schema goes first, because its previous version might refuse the events.
    if (offer) await endsWithin((deadline - monotonicMs()) / 2, offer);
    if (type && this.#registry.hasRejections) this.#registry.check([type]);
    try {
      let response;
      try {
        response = await this.#send<PublishResponse>(request, deadline);
      } catch (error) {
        if (!hasCode(error, NO_SUCH_TOPIC)) throw error;
        const body = stringify({ name: topic });
        await this.#send(
          { method: "POST", path: "/v1/topics", body, signal: request.signal },
          deadline,
        );
        response = await this.#send<PublishResponse>(request, deadline);
      }
      this.transport.warn(response.warnings);
      return response;
    } catch (error) {
      if (error instanceof RequestError) error.eventIds = ids;
      throw error;
    }
  }

  #send<T>(request: Request, deadline: number): Promise<T> {
    return (request.waitMs ? this.#waits : this.#publishes).with(() => {
      if (monotonicMs() < deadline) return this.transport.send<T>(request, deadline);
      const detail = `the timeout expired before the request was sent; a client sends at most ${PUBLISHES_MAX} publishes and ${WAITS_MAX} asks at once`;
      throw new RequestError({ detail, retry: "same" });
    });
  }
}

function publishedOf({ ids, topic }: Publication, response: PublishResponse): Published {
  return { id: ids[0]!, topic, offset: response.offset, isDuplicate: response.duplicate ?? false };
}

/** Returns the name of the service that is asked and the schema of its reply, unless the call is not allowed. */
function checkAsk<Reply extends Schema>(
  service: ServiceRef,
  type: Pick<EventType<Schema, Reply>, "type" | "reply">,
): { serviceName: string; schema: Reply } {
  if (!type.reply) throw new TypeError(`${type.type} declares no reply`);
  const serviceName = nameOf(service);
  if (isInHandler()) {
    throw new AskedByHandler(
      `a handler cannot ask ${serviceName}: two services waiting for each other would deadlock; use cx.ask, or emit an event instead`,
    );
  }
  return { serviceName, schema: type.reply };
}

/** The length of the next part of a wait. */
function nextWaitMs(deadline: number): number {
  return Math.ceil(Math.max(1, Math.min(deadline - monotonicMs(), ASK_WAIT_MS)));
}

/** Decodes the reply, or throws the error of the outcome. */
function replyOf<Reply extends Schema>(
  { outcome, reply = null, error }: PublishResponse,
  schema: Reply,
  { serviceName, eventId, offset }: ReplyWait,
): Output<Reply> {
  if (outcome === "replied") return decode(schema, reply, "reply");
  const reasons: Record<string, string> = {
    pending: "did not reply in time; call waitForReply to keep waiting",
    no_reply: "settled it without a reply",
    expired: "took a ticket for it, and nobody answered the ticket in time",
    cancelled: "will not reply, because it was cancelled",
    failed: `answered with a failure: ${error}`,
    dead_letter: `dead-lettered it: ${error}`,
  };
  const reason = reasons[outcome] ?? `has no reply for it: ${error ?? outcome}`;
  throw new AskError(
    `event ${eventId} is stored, but ${serviceName} ${reason}`,
    outcome,
    eventId,
    offset,
  );
}

function hasCode(error: unknown, code: string): boolean {
  return error instanceof RequestError && error.code === code;
}
