// The contexts that handlers, hooks and tasks get.

import type { Ask } from "./ask.js";
import type { KeyMap } from "./call-maps.js";
import type { Cancelled, Client, Published } from "./client.js";
import type { EventFields, EventType, RawEvent, ReplyValue, RequestType } from "./event.js";
import type { Key } from "./key.js";
import type { Log } from "./log.js";
import type { MapType } from "./map.js";
import type { Input, Schema } from "./schema.js";
import type { HasSteps } from "./step-types.js";
import type { ServiceRef, HasTicket, Ticket } from "./ticket.js";
import type { Duration } from "./time.js";

/** The context of a task or a resource. */
export interface ServiceCx<Resources = {}> {
  /** The name of the service. For a broadcast service that has joined, it has a suffix. */
  readonly service: string;
  /** The values that `resource` has opened, by their names. */
  readonly resources: Resources;
  /** Publishes at once, whatever the result of a handler. */
  readonly client: Client;
  /**
   * Aborted when the work should end: in a handler at its timeout (a `TimeoutError`), or when its event is
   * cancelled or lost or a step suspends its attempt (an `AbortError`), and in a task when the service stops. If you read
   * it inside a step's call, it is also aborted at that step's `timeout`.
   * JavaScript cannot stop a function, so pass it to `fetch` and to queries.
   */
  readonly signal: AbortSignal;
  readonly log: Log;
  /** The time on which the nodes agree. In a test, `advance` moves it. */
  now(): Date;
}

/** The metadata of a delivered event. */
export interface Metadata {
  /** It is the same at each attempt, so use it as the idempotency key for external effects. */
  readonly eventId: string;
  readonly eventType: string;
  readonly topic: string;
  readonly offset: number;
  /** Empty if the event is unordered. */
  readonly key: string;
  /** The number of this call for the event, from 1. */
  readonly attempt: number;
  /** A fencing token, which grows whenever an instance joins or leaves the service, or a lease expires. */
  readonly fence: number;
  /** When the event was published. */
  readonly time: Date;
  /** A copy of the payload's bytes, exactly as they were published. It is empty for a tombstone. */
  readonly payload: Buffer;
  readonly headers: readonly (readonly [name: string, value: string])[];
  /** The first value of a header. The case of `name` does not matter. */
  header(name: string): string | undefined;
}

export interface EmitOptions extends EventFields {
  /** Publishes the event this much later. Restarts neither lose nor repeat it. */
  delay?: Duration | undefined;
}

/** The context of one handler call. */
export interface Cx<Resources = {}> extends ReactionCx<Resources>, HasSteps {}

/** The context of a reaction to a dead letter: that of a handler, without steps. */
export interface ReactionCx<Resources = {}> extends ServiceCx<Resources>, Metadata {
  /**
   * Publishes an event if, and only if, this call succeeds. It is committed together with the ack.
   * The events of one call may take 1 MiB. With more, the handled event becomes a dead letter at once, or pauses its
   * key as `onMaxAttempts` says.
   *
   * @throws {Fatal} if the data does not match its schema.
   */
  emit<Data extends Schema>(type: EventType<Data>, data: Input<Data>, options?: EmitOptions): void;
  /** As `emit`, for any JSON or bytes. Only the node checks them. */
  emitRaw(topic: string, event: RawEvent, options?: Pick<EmitOptions, "delay">): void;
  /**
   * Replies to the request of a ticket if this call succeeds. The first reply counts, and later ones do nothing.
   * After the deadline of the ticket, it returns `expired` and sends nothing; the other effects of the call stay.
   *
   * ```ts
   * cx.replyTo(order.ticket, Receipt, { cents: 950 });
   * ```
   *
   * @param schema The `reply` of the request's type, which a ticket does not know at run time.
   * @throws {Fatal} if the text is no ticket, or the reply does not match the schema.
   */
  replyTo<Reply extends Schema>(
    ticket: NoInfer<Ticket<ReplyValue<Reply>>>,
    schema: Reply,
    reply: NoInfer<ReplyValue<Reply>>,
  ): "sent" | "expired";
  /**
   * Shows operators how far this call has come. It is cheap enough for each turn of a loop: the latest values leave
   * with the next heartbeat, and are not stored. The message is cut at 256 bytes.
   */
  progress(done: number, total?: number, message?: string): void;
  /** As `Client.cancelEvent`. It acts at once, whatever the result of this call, and spares the event of this call. */
  cancelEvent(service: ServiceRef, event: Pick<Published, "topic" | "offset">): Promise<Cancelled>;
  cancelEvent(service: ServiceRef, id: string, options: { topic: string }): Promise<Cancelled>;
  /** As `Client.cancelKey`. It acts at once, whatever the result of this call, and spares the event of this call. */
  cancelKey(service: ServiceRef, key: Key, options?: { topic?: string }): Promise<Cancelled>;
}

/** The part of a context that the option `database` adds. */
export interface HasDb<Db> {
  /**
   * The transaction of this call, which commits with the emitted events if the call succeeds. A handler that
   * begins, commits or rolls back, or catches an SQL error outside a savepoint, has failed. A step cannot use it.
   */
  readonly db: Db;
}

/** The context of a handler of a service with a database: `DbCx<PoolClient>`. */
export interface DbCx<Db, Resources = {}> extends Cx<Resources>, HasDb<Db> {}

/** The context of a handler of a stateful service. All its changes are committed with the ack, or not at all. */
export interface StateCx<State, Resources = {}> extends Cx<Resources> {
  /** The state of this key. Change it in place, or assign a new value. A step may read it, but not change it. */
  state: State;
  /** A map of this key. */
  map<Name, Value>(type: MapType<Name, Value>): KeyMap<Name, Value>;
  /**
   * Sends a request if this call succeeds, and does not wait. The handler of `onAnswers` gets one event for this key
   * when all requests of the ask have their answers, or after the `timeout`, which is at most 90 days.
   *
   * ```ts
   * cx.ask("flights", BookFlight, flight, "1m").and("hotels", BookHotel, hotel).withContext(ticket);
   * ```
   *
   * @throws {Fatal} if the data does not match its schema, or the service has no handler for the answers.
   */
  ask<Data extends Schema>(
    service: ServiceRef,
    type: RequestType<Data>,
    data: Input<Data>,
    timeout: Duration,
  ): Ask;
  /** As `ask`, with any number of requests. Without requests, the handler of the answers is called all the same. */
  askAll<Data extends Schema>(
    service: ServiceRef,
    type: RequestType<Data>,
    data: Iterable<Input<Data>>,
    timeout: Duration,
  ): Ask;
  /**
   * Sets or replaces a timer of this key, which can have 16. It takes effect exactly once, and never early.
   *
   * @throws {Fatal} if the service has no handler for the name.
   */
  setTimer(name: string, delay: Duration): void;
  /** Cancels a timer of this key, if it is set. That works until its handler starts. */
  cancelTimer(name: string): void;
  /** Deletes the state, the entries and the timers of this key after a delay. It replaces an earlier expiry. */
  expireIn(delay: Duration): void;
  cancelExpiry(): void;
  /** Deletes the state, whatever the handler does with it, and the entries and timers that are set so far. */
  deleteState(): void;
}

/** The context of a handler of batches. Operators see its progress at each event of the batch. */
export interface BatchCx<Resources = {}> extends ServiceCx<Resources>, Pick<Cx, "progress"> {}

/** One event of a batch. Its `emit` and `replyTo` count if this event succeeds. */
export interface Item<Data, Reply = never>
  extends Metadata, Pick<Cx, "emit" | "emitRaw" | "replyTo">, HasTicket<Reply> {
  readonly data: Data;
  /** Fails this event as if its handler had thrown the error. Later events of its key come again. */
  fail(error: unknown): void;
}

/** A handler call, as a hook sees it. For a batch, the metadata belongs to its first event. */
export interface HookCx<Resources = {}> extends Cx<Resources> {
  /** 1, unless the handler takes batches. */
  readonly nEvents: number;
}

/** A due time of a cron schedule. */
export interface Tick {
  /** The name of the schedule, without its service. */
  readonly name: string;
  /** It is the same in each attempt, and the handler never starts earlier. */
  readonly due: Date;
  /** The due time in the zone of the schedule: `2027-07-01T02:00:00+02:00`. */
  readonly dueLocal: string;
}

/** A timer that is due. */
export interface Timer {
  readonly name: string;
  readonly due: Date;
}

/** Why an event becomes a dead letter. */
export interface GivenUp {
  /** Such as `fatal` or `attempts_exhausted`. */
  readonly reason: string;
  /** The text of the last error. */
  readonly error: string;
}
