// The contexts that handlers, hooks and tasks get.

import type { Ask } from "./ask.js";
import type { KeyMap } from "./call-maps.js";
import type { Cancelled, Client, Published } from "./client.js";
import type { EventFields, EventType, RawEvent, ReplyValue, RequestType } from "./event.js";
import type { HistoryType } from "./history.js";
import type { Key } from "./key.js";
import type { Log } from "./log.js";
import type { MapType } from "./map.js";
import type { Input, Schema } from "./schema.js";
import type { HasSteps } from "./step-types.js";
import type { ServiceRef, HasTicket, Ticket } from "./ticket.js";
import type { Duration } from "./time.js";

/** The context of a task or a resource. */
export interface ServiceCx<Resources = {}> {
  /** The service name. A broadcast service's name gains a suffix once it has joined. */
  readonly service: string;
  /** The values that `resource` opened, by name. */
  readonly resources: Resources;
  /** A client that publishes immediately, regardless of the handler's outcome. */
  readonly client: Client;
  /**
   * Aborted when the work should end: in a handler at its timeout (a `TimeoutError`), or when its event is
   * cancelled or lost or a step suspends its attempt (an `AbortError`), and in a task when the service stops. If you read
   * it inside a step's call, it is also aborted at that step's `timeout`.
   * JavaScript cannot stop a function, so pass it to `fetch` and to queries.
   *
   * A return after a timeout counts as a success, unless your code listened for the abort or saw `aborted` as true.
   */
  readonly signal: AbortSignal;
  readonly log: Log;
  /** Returns the cluster time. In a test, `advance` moves it forward. */
  now(): Date;
}

/** The metadata of a delivered event. */
export interface Metadata {
  /** The event's ID. It is stable across attempts, so use it as the idempotency key for external side effects. */
  readonly eventId: string;
  readonly eventType: string;
  readonly topic: string;
  readonly offset: number;
  /** Empty if the event is unordered. */
  readonly key: string;
  /** The attempt number, starting at 1. */
  readonly attempt: number;
  /** A fencing token, which increases whenever an instance joins or leaves the service, or a lease expires. */
  readonly fence: number;
  /** When the event was published. */
  readonly time: Date;
  /** A copy of the payload's bytes, exactly as they were published. It is empty for a tombstone. */
  readonly payload: Buffer;
  readonly headers: readonly (readonly [name: string, value: string])[];
  /** Returns a header's first value. `name` is case-insensitive. */
  header(name: string): string | undefined;
  /**
   * Reads when the cluster stored the event. Compare deadlines with it: no publisher can choose it, unlike `time`, and
   * an outage does not move it, unlike `now()`. If the read fails, the event is redelivered without using an attempt.
   */
  storedAt(): Promise<Date>;
}

export interface EmitOptions extends EventFields {
  /** Publishes the event after this delay. Restarts never lose or duplicate it. */
  delay?: Duration | undefined;
}

/** The context of one handler call. */
export interface Cx<Resources = {}> extends ReactionCx<Resources>, HasSteps {}

/** The context of a dead-letter reaction: a handler context without steps. */
export interface ReactionCx<Resources = {}> extends ServiceCx<Resources>, Metadata {
  /**
   * Publishes an event atomically with the ack, so only if this call succeeds. A call can emit up to 1 MiB. Beyond
   * that, the current event is immediately dead-lettered or pauses its key, depending on `onMaxAttempts`.
   *
   * @throws {Fatal} if the data does not match its schema.
   */
  emit<Data extends Schema>(type: EventType<Data>, data: Input<Data>, options?: EmitOptions): void;
  /** Like `emit`, for any JSON or bytes. Only the node validates them. */
  emitRaw(topic: string, event: RawEvent, options?: Pick<EmitOptions, "delay">): void;
  /**
   * Replies to a ticket's request if this call succeeds. The first reply counts, and later ones do nothing. After the
   * ticket's deadline, it returns `expired` and sends nothing; the call's other effects still commit.
   *
   * ```ts
   * cx.replyTo(order.ticket, Receipt, { cents: 950 });
   * ```
   *
   * @param schema The request type's `reply` schema, which a ticket does not carry at run time.
   * @throws {Fatal} if the string is not a ticket, or the reply does not match the schema.
   */
  replyTo<Reply extends Schema>(
    ticket: NoInfer<Ticket<ReplyValue<Reply>>>,
    schema: Reply,
    reply: NoInfer<ReplyValue<Reply>>,
  ): "sent" | "expired";
  /**
   * Reports this call's progress to operators. It is cheap enough to call on every loop iteration: the latest values
   * are sent with the next heartbeat, and are not stored. The message is truncated to 256 bytes.
   */
  progress(done: number, total?: number, message?: string): void;
  /**
   * Like `Client.cancelEvent`. It takes effect immediately, regardless of this call's outcome, and never cancels the
   * current event.
   */
  cancelEvent(service: ServiceRef, event: Pick<Published, "topic" | "offset">): Promise<Cancelled>;
  cancelEvent(service: ServiceRef, id: string, options: { topic: string }): Promise<Cancelled>;
  /**
   * Like `Client.cancelKey`. It takes effect immediately, regardless of this call's outcome, and never cancels the
   * current event.
   */
  cancelKey(service: ServiceRef, key: Key, options?: { topic?: string }): Promise<Cancelled>;
}

/** The part of a context that the `database` option adds. */
export interface HasDb<Db> {
  /**
   * This call's transaction, which commits with the emitted events if the call succeeds. The attempt fails if the
   * handler begins, commits or rolls back, or catches an SQL error outside a savepoint. A step cannot use it.
   */
  readonly db: Db;
}

/** The handler context in a service with a database: `DbCx<PoolClient>`. */
export interface DbCx<Db, Resources = {}> extends Cx<Resources>, HasDb<Db> {}

/** The handler context in a stateful service. All changes commit atomically with the ack. */
export interface StateCx<State, Resources = {}> extends Cx<Resources> {
  /** The state of this key. Change it in place, or assign a new value. A step may read it, but not change it. */
  state: State;
  /** Returns one of this key's maps. */
  map<Name, Value>(type: MapType<Name, Value>): KeyMap<Name, Value>;
  /**
   * Appends a copy of a change to this key's history. The node numbers it when it commits with the state.
   *
   * @throws {Fatal} if the change does not match its schema, or exceeds 128 KiB.
   */
  append<Value>(history: HistoryType<Value>, change: NoInfer<Value>): void;
  /**
   * Sends a request if this call succeeds, without waiting. The `onAnswers` handler receives one event for this key
   * once all of the ask's requests are answered, or after `timeout`, which is at most 90 days.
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
  /** Scatter-gather: like `ask`, with any number of requests. The answer handler runs even if there are none. */
  askAll<Data extends Schema>(
    service: ServiceRef,
    type: RequestType<Data>,
    data: Iterable<Input<Data>>,
    timeout: Duration,
  ): Ask;
  /**
   * Sets or replaces one of this key's timers. A key can have 16. A timer takes effect exactly once, and never early.
   *
   * @throws {Fatal} if the service has no handler for the name.
   */
  setTimer(name: string, delay: Duration): void;
  /** Like `setTimer`, for a deadline by the cluster's clock. If `time` has passed, as after an outage, it is due at once. */
  setTimerAt(name: string, time: Date): void;
  /** Cancels one of this key's timers, if it is set. A timer can be cancelled until its handler starts. */
  cancelTimer(name: string): void;
  /** Deletes this key's state, entries, history and timers after a delay. Replaces any earlier expiry. */
  expireIn(delay: Duration): void;
  cancelExpiry(): void;
  /** Deletes the state, even if the handler changes it, and all entries, changes and timers so far. */
  deleteState(): void;
}

/** The context of a batch handler. Operators see its progress on every event in the batch. */
export interface BatchCx<Resources = {}> extends ServiceCx<Resources>, Pick<Cx, "progress"> {}

/** One event in a batch. Its `emit` and `replyTo` take effect if this event succeeds. */
export interface Item<Data, Reply = never>
  extends Metadata, Pick<Cx, "emit" | "emitRaw" | "replyTo">, HasTicket<Reply> {
  readonly data: Data;
  /** Fails this event as if its handler had thrown the error. Later events with the same key are redelivered. */
  fail(error: unknown): void;
}

/** A handler call, as a hook sees it. For a batch, the metadata belongs to its first event. */
export interface HookCx<Resources = {}> extends Cx<Resources> {
  /** The number of events in this call: 1, except in a batch handler. */
  readonly nEvents: number;
}

/** One occurrence of a cron schedule. */
export interface Tick {
  /** The schedule's name, without the service name. */
  readonly name: string;
  /** When the tick was due. It is stable across attempts, and the handler never starts earlier. */
  readonly due: Date;
  /** The due time in the schedule's time zone: `2027-07-01T02:00:00+02:00`. */
  readonly dueLocal: string;
}

/** A timer that is due. */
export interface Timer {
  readonly name: string;
  readonly due: Date;
}

/** Why an event is being dead-lettered. */
export interface GivenUp {
  /** Such as `fatal` or `attempts_exhausted`. */
  readonly reason: string;
  /** The last error message. */
  readonly error: string;
}
