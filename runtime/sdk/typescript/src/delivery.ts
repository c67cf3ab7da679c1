// One event in a handler: the object behind `cx`, which collects the effects of the call.

import { utf8Length } from "#platform";
import { type Ask, AskBuilder } from "./ask.js";
import { CallMap, type KeyMap } from "./call-maps.js";
import type { Cancelled, Client } from "./client.js";
import type { EmitOptions, HookCx, Item, StateCx } from "./cx.js";
import { Diverged, Unstorable, describe } from "./errors.js";
import { type EventType, type RawEvent, encodeEvent, encodeRaw } from "./event.js";
import type { HistoryType } from "./history.js";
import { encodeInput } from "./input.js";
import { type Key, keyText } from "./key.js";
import { type Log, type Logger, logWith } from "./log.js";
import type { MapType } from "./map.js";
import { bytesOf } from "./payload.js";
import { checkName } from "./postgres/outbox.js";
import {
  type Activity,
  type Effects,
  type LeasedEvent,
  type NewAsk,
  type NewEvent,
  type Place,
  type Progress,
  type ReplyLater,
  type StoredTime,
  isReserved,
  route,
} from "./protocol.js";
import { CallReader, NOT_FOUND, type ReadHost } from "./reader.js";
import type { Row } from "./row.js";
import type { Schema } from "./schema.js";
import { wasAbortSeen, watched } from "./seen-abort.js";
import type { StepHost, SteppingCall } from "./step-caller.js";
import type { Suspension } from "./step-policy.js";
import { type AnyStepOptions, Steps } from "./steps.js";
import {
  type ServiceRef,
  type Ticket,
  type TicketOptions,
  VOID_TICKET,
  deadlineOf,
  isTicket,
  nameOf,
} from "./ticket.js";
import { type Duration, millis } from "./time.js";
import { injectTrace } from "./tracing.js";
import type { UnknownField } from "./unknown-fields.js";
import { Writes } from "./writes.js";

export const TIMER_NAME_BYTES_MAX = 128;
export const TICKET_SERVICES_MAX = 8;
/** The node cuts a message at this many bytes, so it needs no more characters. */
const PROGRESS_CHARS_MAX = 256;

/** An event whose last attempt failed, or whose failure is fatal. */
export type FailedEvent = {
  readonly service: string;
  readonly topic: string;
  readonly offset: number;
  readonly eventId: string;
  readonly eventType: string;
  readonly key: string;
  readonly attempt: number;
};

/** The running service, as its deliveries see it. */
export interface Host extends ReadHost, StepHost {
  readonly resources: object;
  readonly client: Client;
  readonly logger: Logger;
  readonly onError?: ((error: Error, event: FailedEvent) => unknown) | undefined;
  now(): Date;
  hasTimer(name: string): boolean;
  /** Identifies the handler of the answers to a type of request, if there is one. */
  handlerOfAnswers(type: string): object | undefined;
  offerSchema(type: EventType): void;
  /** Logs a warning, each text once. */
  warn(text: string): void;
}

/** The handler call, as its deliveries see it. */
export interface CallView extends SteppingCall {
  readonly timeoutMs: number;
  readonly db: unknown;
  readonly nEvents: number;
  readonly replySchema: Schema | undefined;
}

export class Delivery implements StateCx<unknown>, HookCx, Item<unknown, unknown> {
  data: unknown;
  /** The state, for the library's own use. Handler code goes through `state`. */
  rawState: unknown;
  isStateShared = false;
  takenSignal: AbortSignal | undefined;
  failure: { error: unknown } | undefined;
  /** Set if the handler gets the state of its key. */
  row: Row | undefined;
  /** Set once the call has changed entries. */
  writes: Writes | undefined;
  readonly effects: Effects = {};
  /** The tickets that this call has made, by their texts. */
  protected deferrals: Map<string, ReplyLater> | undefined;
  #ticketServices: string[] | undefined;
  #maps: Map<MapType, CallMap<unknown, unknown>> | undefined;
  #reader: CallReader | undefined;
  #steps: Steps | undefined;
  #progress: Progress | undefined;
  #storedTime: Promise<StoredTime> | undefined;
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

  get service() {
    return this.#host.service;
  }
  get resources() {
    return this.#host.resources;
  }
  get client() {
    return this.#host.client;
  }
  get signal() {
    const step = this.#steps?.enclosing;
    const signal = watched(step?.signalWithin(this.#call.signal) ?? this.#call.signal);
    (step ?? this).takenSignal = signal;
    return signal;
  }
  get hasSeenAbort(): boolean {
    return wasAbortSeen(this.takenSignal);
  }
  get state() {
    this.#noteStateUse();
    return this.rawState;
  }
  set state(state: unknown) {
    this.#steps?.forbid("change the state");
    this.#noteStateUse();
    this.rawState = state;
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
  get reader(): CallReader {
    return (this.#reader ??= new CallReader(this.#host, this.#call, this));
  }
  /** The failure of a read or a step that decides the outcome, whatever the handler has made of it. */
  get forcedFailure(): Suspension | undefined {
    const failure = this.#steps?.suspension ?? this.#reader?.failure;
    return failure?.outcome === "unstorable" ? this.unstorable(failure.error) : failure;
  }
  /** Set once the handler has used a step. */
  get usedSteps() {
    return this.#steps;
  }
  get activity(): Activity {
    const { name: step, startedMs: step_started_ms } = this.#steps?.current ?? {};
    if (!this.#progress) return { progress: undefined, step, step_started_ms };
    const { done, total, message } = this.#progress;
    const text = message === undefined ? undefined : String(message).slice(0, PROGRESS_CHARS_MAX);
    return {
      progress: { done: finite(done), total: finite(total), message: text?.toWellFormed() },
      step,
      step_started_ms,
    };
  }

  /** The failure for a broken rule. In a workflow, it names the run. */
  unstorable(cause: unknown): Suspension {
    if (!this.event.activation) return { outcome: "unstorable", error: cause };
    const { run, workflow } = this.event.activation;
    const text = `run ${JSON.stringify(run)} of workflow ${workflow}: ${describe(cause)}`;
    // Many `unstorable` events would open the circuit breaker, which retries them instead of pausing their runs.
    const outcome = cause instanceof Diverged ? "diverged" : "step_failed";
    return { outcome, error: new Unstorable(text, { cause }) };
  }

  header(name: string): string | undefined {
    return this.headers.find(([own]) => own.toLowerCase() === name.toLowerCase())?.[1];
  }

  now(): Date {
    return this.#host.now();
  }

  async storedAt(): Promise<Date> {
    if (this.event.stored_ms !== undefined) return new Date(this.event.stored_ms);
    const path = route`/v1/services/${this.service}/stored-time?event=${this.topic}@${this.offset}`;
    this.#storedTime ??= this.reader.read({ method: "GET", path }, NOT_FOUND);
    return new Date((await this.#storedTime).stored_ms);
  }

  step(name: string, call: (key: string) => unknown, options?: AnyStepOptions): Promise<never> {
    return this.useSteps().run(name, call, options) as Promise<never>;
  }

  progress(done: number, total?: number, message?: string): void {
    this.#progress = { done, total, message };
  }

  cancelEvent(
    service: ServiceRef,
    event: string | Place,
    options?: { topic: string },
  ): Promise<Cancelled> {
    const except = this.event;
    return typeof event === "string"
      ? this.client.cancelEvent(service, event, { ...options!, except })
      : this.client.cancelEvent(service, event, { except });
  }

  async cancelKey(service: ServiceRef, key: Key, options?: { topic?: string }): Promise<Cancelled> {
    // A cancellation of its own key must not reach the events that ran before this call.
    const isOwn = nameOf(service) === this.service && keyText(key) === this.key;
    if (isOwn && !this.#call.isBatch && !this.event.given_up) {
      await this.useSteps().whenEarlierCommitted();
    }
    return this.client.cancelKey(service, key, { topic: options?.topic, except: this.event });
  }

  emit(type: EventType, data: unknown, options: EmitOptions = {}): void {
    this.#emit(type.type, () => encodeEvent(type, data, options), options.delay);
    this.#host.offerSchema(type);
  }

  emitRaw(topic: string, event: RawEvent, options: Pick<EmitOptions, "delay"> = {}): void {
    this.#emit(event.type, () => encodeRaw(topic, event), options.delay);
  }

  /** Only a ticket that this call has made defers the reply, so any other string is an ordinary reply. */
  reply(value: unknown): void {
    const schema = this.#call.replySchema;
    if (!schema || !this.event.wants_reply) return;
    if (value === undefined) {
      const hasReply = this.effects.reply !== undefined || this.effects.reply_later !== undefined;
      if (!this.deferrals || hasReply) return;
      throw new Unstorable(
        "the handler took a ticket, but its caller would get no reply; return the ticket, or a reply",
      );
    }
    const effects = this.#openEffects("reply");
    const deferral = typeof value === "string" && this.deferrals?.get(value);
    if (deferral) {
      effects.reply_later = deferral;
      if (effects.reply !== undefined) delete effects.reply;
      return;
    }
    try {
      effects.reply = encodeInput(schema, value, "reply");
    } catch (cause) {
      const reason = isTicket(value)
        ? "only a ticket that this call created defers its reply; answer other tickets with replyTo"
        : "cannot encode the reply";
      throw new Unstorable(reason, { cause });
    }
    if (effects.reply_later) delete effects.reply_later;
  }

  ticket<Reply>(within: Duration, { services = [] }: TicketOptions = {}): Ticket<Reply> {
    this.#steps?.forbid("take a ticket");
    const within_ms = millis(within);
    const { ticket, asked_ms = 0 } = this.event;
    const text = ticket ? `${ticket}.${asked_ms + within_ms}` : VOID_TICKET;
    // All tickets of a call name one request, so they share the list of their services.
    const names = (this.#ticketServices ??= []);
    const added = [...new Set(services.map(nameOf))].filter((name) => !names.includes(name));
    const nServices = names.length + added.length;
    if (nServices > TICKET_SERVICES_MAX)
      throw new Unstorable(
        `a ticket names ${nServices} services; the limit is ${TICKET_SERVICES_MAX}`,
      );
    try {
      added.forEach((name) => checkName("service", name));
    } catch (cause) {
      throw new Unstorable("a ticket names a service that cannot exist", { cause });
    }
    names.push(...added);
    (this.deferrals ??= new Map()).set(text, { within_ms, services: names });
    return text as Ticket<Reply>;
  }

  replyTo(ticket: string, schema: Schema, value: unknown): "sent" | "expired" {
    if (!isTicket(ticket))
      throw new Unstorable(`${JSON.stringify(String(ticket).slice(0, 80))} is not a ticket`);
    if (this.now().getTime() >= deadlineOf(ticket)) return "expired";
    if (ticket === VOID_TICKET) return "sent";
    let reply;
    try {
      reply = encodeInput(schema, value, "reply");
    } catch (cause) {
      throw new Unstorable("cannot encode the reply to a ticket", { cause });
    }
    (this.#openEffects("reply to a ticket").ticket_replies ??= []).push({ ticket, reply });
    return "sent";
  }

  ask(service: ServiceRef, type: EventType, data: unknown, timeout: Duration): Ask {
    return this.askAll(service, type, [data], timeout);
  }

  askAll(service: ServiceRef, type: EventType, data: Iterable<unknown>, timeout: Duration): Ask {
    this.#needState("ask");
    const ask: NewAsk = {
      type: type.type,
      timeout_ms: millis(timeout),
      n_emitted_before: this.effects.emit?.length ?? 0,
      requests: [],
    };
    const builder = new AskBuilder(ask, {
      isOpen: () => this.#isOpen("ask"),
      admit: (further, first) => this.#admit(further, first),
    }).andAll(service, type, data);
    if (!this.#call.hasReturned) (this.effects.asks ??= []).push(ask);
    return builder;
  }

  map<Name, Value>(type: MapType<Name, Value>): KeyMap<Name, Value> {
    const maps = (this.#maps ??= new Map<MapType, CallMap<unknown, unknown>>());
    const map = maps.get(type) ?? this.#openMap(type);
    maps.set(type, map);
    return map as KeyMap<Name, Value>;
  }

  append<Value>(history: HistoryType<Value>, change: Value): void {
    this.#needState("append to a history");
    const effects = this.#openEffects("append to the history");
    effects.history = history.append(effects.history, change);
  }

  fail(error: unknown): void {
    this.failure = { error };
  }

  offerSchema(type: EventType): void {
    this.#host.offerSchema(type);
  }

  /** Tells the log and `onError` of a final failure, although the event is acknowledged. */
  reportError(message: string, err: Error, fields: object): void {
    this.log.error(message, { ...fields, error: describe(err), err });
    void tellOfError(this.#host, this.event, err);
  }

  setTimer(name: string, delay: Duration): void {
    this.#checkTimerHandler(name);
    const delayMs = millis(delay);
    const effects = this.#clearTimer(name);
    effects.timers = { ...effects.timers, [name]: delayMs };
  }

  setTimerAt(name: string, time: Date): void {
    this.#checkTimerHandler(name);
    const timeMs = time instanceof Date ? time.getTime() : NaN;
    if (Number.isNaN(timeMs)) throw new RangeError(`the timer "${name}" needs a valid Date`);
    const effects = this.#clearTimer(name);
    effects.timers_at = { ...effects.timers_at, [name]: Math.max(timeMs, 0) };
  }

  cancelTimer(name: string): void {
    const effects = this.#clearTimer(name);
    effects.timers = { ...effects.timers, [name]: null };
  }

  expireIn(delay: Duration): void {
    this.#openEffects("change the expiry").expire_in_ms = millis(delay);
  }

  cancelExpiry(): void {
    this.#openEffects("change the expiry").expire_in_ms = null;
  }

  deleteState(): void {
    const effects = this.#openEffects("delete the state");
    effects.delete_state = true;
    delete effects.timers;
    delete effects.timers_at;
    delete effects.expire_in_ms;
    delete effects.history;
    if (this.#call.hasReturned) return;
    this.#openWrites().clearAll();
    this.#maps?.forEach((map) => map.forgetReads());
  }

  useSteps(): Steps {
    if (this.#steps) return this.#steps;
    this.#steps = new Steps(this.#host, this.#call, this);
    if (this.#reader?.failure) this.#steps.fail(this.#reader.failure);
    return this.#steps;
  }

  #noteStateUse(): void {
    if (this.#steps?.enclosing) return;
    this.isStateShared = true;
    this.#steps?.noteHandlerCode();
  }

  #needState(action: string): Row {
    if (this.row) return this.row;
    throw new Unstorable(`only a handler that gets the state of its key can ${action}`);
  }

  #admit(type: EventType, first: string): void {
    const handler = this.#host.handlerOfAnswers(type.type);
    if (!handler)
      throw new Unstorable(`the answers to ${type.type} have no handler; add one with onAnswers`);
    if (handler !== this.#host.handlerOfAnswers(first)) {
      throw new Unstorable(
        `one ask has ${first} and ${type.type}, so one handler of onAnswers must list both`,
      );
    }
    this.#host.offerSchema(type);
  }

  #openMap(type: MapType): CallMap<unknown, unknown> {
    return new CallMap(type, {
      key: this.key,
      row: this.#needState("use a map"),
      reader: this.reader,
      writes: () => this.writes,
      openWrites: () => this.#openWrites(),
      noteUnknown: (unknown) =>
        warnOfKeptFields(this.#host, `an entry in the map ${type.name}`, unknown),
    });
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
    (this.#openEffects("emit an event").emit ??= []).push(event);
  }

  #checkTimerHandler(name: string): void {
    if (!this.#host.hasTimer(name)) {
      throw new Unstorable(`the timer "${name}" has no handler; add one with onTimer`);
    }
  }

  /** Checks a timer's name, and returns the effects without earlier changes to that timer. */
  #clearTimer(name: string): Effects {
    const nBytes = utf8Length(name);
    if (nBytes < 1 || nBytes > TIMER_NAME_BYTES_MAX) {
      throw new Unstorable(
        `the name of a timer has ${nBytes} bytes; it must have 1 to ${TIMER_NAME_BYTES_MAX}`,
      );
    }
    if (isReserved(name))
      throw new Unstorable(
        `the timer name "${name}" is reserved for workflows; choose one without the prefix "tidings."`,
      );
    const effects = this.#openEffects("change a timer");
    delete effects.timers?.[name];
    delete effects.timers_at?.[name];
    return effects;
  }

  #openEffects(action: string): Effects {
    return this.#isOpen(action) ? this.effects : {};
  }

  #openWrites(): Writes {
    return this.#isOpen("change a map") ? (this.writes ??= new Writes()) : new Writes();
  }

  /** A late change is logged and not thrown, because nobody would catch it, and the process would end. */
  #isOpen(action: string): boolean {
    this.#steps?.forbid(action);
    if (!this.#call.hasReturned) return true;
    if (this.#steps?.suspension) return false;
    this.log.error(
      "cx was used after its handler had returned, which has no effect; is an await missing?",
    );
    return false;
  }
}

/** A wrong number must not make the node refuse the heartbeat. */
function finite(value: unknown): number | undefined {
  return Number.isFinite(value) ? (value as number) : undefined;
}

export function warnOfKeptFields(
  host: Host,
  subject: string,
  unknown: readonly UnknownField[],
): void {
  for (const { path, value } of unknown) {
    if (value === null) continue;
    host.warn(
      `${subject} of ${host.service} has the field ${path.at(-1)}, which this version does not know and keeps; that is expected after a rollback; if the field was renamed, raise \`version\` and convert it in \`upgrade\``,
    );
  }
}

/** Calls `onError`, and never rejects. */
export async function tellOfError(host: Host, event: LeasedEvent, error: Error): Promise<void> {
  const { topic, offset, id: eventId, type: eventType, key = "", attempt } = event;
  const service = host.service;
  try {
    await host.onError?.(error, { service, topic, offset, eventId, eventType, key, attempt });
  } catch (cause) {
    logOf(host, event).warn("onError has failed", { error: describe(cause) });
  }
}

export function logOf({ logger, service }: Host, { id, type, key, attempt }: LeasedEvent): Log {
  return logWith(logger, { service, id, type, key, attempt });
}
