// One event in a handler: the object behind `cx`, which collects the effects of the call.

import type { Client } from "./client.js";
import type { EmitOptions, HookCx, Item, StateCx } from "./cx.js";
import { Unstorable } from "./errors.js";
import { type EventType, type RawEvent, encodeEvent, encodeRaw } from "./event.js";
import { encodeInput } from "./input.js";
import { type Log, type Logger, logWith } from "./log.js";
import { bytesOf } from "./payload.js";
import type { Effects, LeasedEvent, NewEvent } from "./protocol.js";
import type { Schema } from "./schema.js";
import { type Duration, millis } from "./time.js";
import { injectTrace } from "./tracing.js";

const TIMER_NAME_BYTES_MAX = 128;

/** The running service, as its deliveries see it. */
export interface Host {
  readonly group: string;
  readonly resources: object;
  readonly client: Client;
  readonly logger: Logger;
  now(): Date;
  hasTimer(name: string): boolean;
  offerSchema(type: EventType): void;
}

/** The handler call, as its deliveries see it. */
export interface CallView {
  readonly signal: AbortSignal;
  readonly db: unknown;
  readonly nEvents: number;
  readonly hasReturned: boolean;
  readonly replySchema: Schema | undefined;
}

export class Delivery implements StateCx<unknown>, HookCx, Item<unknown, unknown> {
  data: unknown;
  state: unknown;
  failure: { error: unknown } | undefined;
  readonly effects: Effects = {};
  readonly #host: Host;
  readonly #call: CallView;

  constructor(
    host: Host,
    call: CallView,
    readonly event: LeasedEvent,
  ) {
    this.#host = host;
    this.#call = call;
  }

  get group() {
    return this.#host.group;
  }
  get resources() {
    return this.#host.resources;
  }
  get client() {
    return this.#host.client;
  }
  get signal() {
    return this.#call.signal;
  }
  get db() {
    return this.#call.db;
  }
  get nEvents() {
    return this.#call.nEvents;
  }
  get eventId() {
    return this.event.id;
  }
  get eventType() {
    return this.event.type;
  }
  get topic() {
    return this.event.topic;
  }
  get offset() {
    return this.event.offset;
  }
  get key() {
    return this.event.key ?? "";
  }
  get attempt() {
    return this.event.attempt;
  }
  get fence() {
    return this.event.fence;
  }
  get time() {
    return new Date(this.event.time);
  }
  get payload() {
    return bytesOf(this.event);
  }
  get headers() {
    return this.event.headers ?? [];
  }
  get log() {
    return logOf(this.#host, this.event);
  }

  header(name: string): string | undefined {
    return this.headers.find(([own]) => own.toLowerCase() === name.toLowerCase())?.[1];
  }

  now(): Date {
    return this.#host.now();
  }

  emit(type: EventType, data: unknown, options: EmitOptions = {}): void {
    this.#emit(type.type, () => encodeEvent(type, data, options), options.delay);
    this.#host.offerSchema(type);
  }

  emitRaw(topic: string, event: RawEvent, options: Pick<EmitOptions, "delay"> = {}): void {
    this.#emit(event.type, () => encodeRaw(topic, event), options.delay);
  }

  reply(value: unknown): void {
    const schema = this.#call.replySchema;
    if (!schema || value === undefined || !this.event.wants_reply) return;
    try {
      this.#openEffects().reply = encodeInput(schema, value, "reply");
    } catch (cause) {
      throw new Unstorable("cannot encode the reply", { cause });
    }
  }

  fail(error: unknown): void {
    this.failure = { error };
  }

  setTimer(name: string, delay: Duration): void {
    if (!this.#host.hasTimer(name)) {
      throw new Unstorable(`the timer "${name}" has no handler; add one with onTimer`);
    }
    this.#editTimer(name, millis(delay));
  }

  cancelTimer(name: string): void {
    this.#editTimer(name, null);
  }

  expireIn(delay: Duration): void {
    this.#openEffects().expire_in_ms = millis(delay);
  }

  cancelExpiry(): void {
    this.#openEffects().expire_in_ms = null;
  }

  deleteState(): void {
    const effects = this.#openEffects();
    effects.delete_state = true;
    delete effects.timers;
    delete effects.expire_in_ms;
  }

  #emit(type: string, encode: () => NewEvent, delay: Duration | undefined): void {
    let event;
    try {
      event = encode();
    } catch (cause) {
      throw new Unstorable(`cannot emit ${type}`, { cause });
    }
    if (delay !== undefined) event.deliver_at = `${millis(delay)}ms`;
    // The span of a batch belongs to its first event. The node continues the trace of each event.
    if (this.nEvents === 1) injectTrace(event);
    (this.#openEffects().emit ??= []).push(event);
  }

  #editTimer(name: string, delayMs: number | null): void {
    const nBytes = Buffer.byteLength(name);
    if (nBytes < 1 || nBytes > TIMER_NAME_BYTES_MAX) {
      throw new Unstorable(
        `the name of a timer has ${nBytes} bytes; it must have 1 to ${TIMER_NAME_BYTES_MAX}`,
      );
    }
    const effects = this.#openEffects();
    effects.timers = { ...effects.timers, [name]: delayMs };
  }

  /** A late change is logged and not thrown, because nobody would catch it, and the process would end. */
  #openEffects(): Effects {
    if (!this.#call.hasReturned) return this.effects;
    this.log.error(
      "cx was used after its handler had returned, which has no effect; is an await missing?",
    );
    return {};
  }
}

export function logOf({ logger, group }: Host, { id, type, key, attempt }: LeasedEvent): Log {
  return logWith(logger, { group, id, type, key, attempt });
}
